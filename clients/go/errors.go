package prefixd

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ConfigError says what is wrong with a [Config].
type ConfigError struct {
	// Server is the address that is wrong, if it is one.
	Server string
	// Reason is what is wrong with it.
	Reason string
}

func (e *ConfigError) Error() string {
	if e.Server == "" {
		return "prefixd: " + e.Reason
	}
	return fmt.Sprintf("prefixd: invalid server %q: %s", e.Server, e.Reason)
}

// RefusedError is returned if a node rejected a call with an error that other nodes would return too, for instance because of a wrong token.
type RefusedError struct {
	// Server is the address of the node.
	Server string
	// Err is the error of the node, with a gRPC status.
	Err error
}

func (e *RefusedError) Error() string { return "prefixd: " + describe(e.Server, e.Err) }

// Unwrap returns the error of the node.
func (e *RefusedError) Unwrap() error { return e.Err }

// Failure is the failure of a call to one node.
type Failure struct {
	// Server is the address of the node.
	Server string
	// Err has a gRPC status.
	Err error
}

// UnavailableError is returned if no node answered before the timeout of a call, or before its context ended. A write may have been applied.
type UnavailableError struct {
	// Attempts is the number of calls to nodes.
	Attempts int
	// Elapsed is the duration of all attempts.
	Elapsed time.Duration
	// Failures has the last failure of each node that was called.
	Failures []Failure
	// Err is the error of the context if it has ended, and context.DeadlineExceeded if the timeout is over.
	Err error
}

func (e *UnavailableError) Error() string {
	var text strings.Builder
	fmt.Fprintf(&text, "prefixd: gave up after %.1f s and %d attempts (%v)", e.Elapsed.Seconds(), e.Attempts, e.Err)
	separator := ": "
	for _, failure := range e.Failures {
		text.WriteString(separator + describe(failure.Server, failure.Err))
		separator = "; "
	}
	return text.String()
}

// Unwrap returns Err.
func (e *UnavailableError) Unwrap() error { return e.Err }

func (e *UnavailableError) add(server string, err error) {
	for i := range e.Failures {
		if e.Failures[i].Server == server {
			e.Failures[i].Err = err
			return
		}
	}
	e.Failures = append(e.Failures, Failure{server, err})
}

// NotAcceptedError is returned if a node answered a write without accepting it.
type NotAcceptedError struct {
	// ReasonCode is the reason that the node gave.
	ReasonCode string
}

func (e *NotAcceptedError) Error() string {
	return "prefixd: the write was not accepted: " + e.ReasonCode
}

// Errors of a [Reporter].
var (
	// ErrReplaced means that the reporter has stopped, because another producer has registered the same replica.
	ErrReplaced = errors.New("prefixd: another process has registered this replica: give each engine its own id")
	// ErrClosed means that the reporter was closed.
	ErrClosed = errors.New("prefixd: the reporter is closed")
	// ErrInvalidHash means that a hash is empty or too long.
	ErrInvalidHash = errors.New("prefixd: a hash must have 1 to 128 bytes")
)

func describe(server string, err error) string {
	answer := status.Convert(err)
	if answer.Code() == codes.Unimplemented {
		return server + " does not know this call; is this the gRPC port (--grpc-addr, 9090 by default)?"
	}
	return fmt.Sprintf("%s: %v: %s", server, answer.Code(), answer.Message())
}
