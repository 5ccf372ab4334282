package prefixd

import (
	"cmp"
	"crypto/tls"
	"time"

	"google.golang.org/grpc"
)

// Config is the configuration of a [Client]. Only Servers is required. Other fields have a default, which their zero value stands for.
type Config struct {
	// Servers has the gRPC addresses of the nodes, as host:port. Each address of a name is a node.
	Servers []string
	// Token is sent with all calls, if it isn't empty. Surrounding whitespace is removed.
	Token string
	// TLS is the configuration for connections with TLS. Nil is for connections without.
	TLS *tls.Config
	// LookupTimeout limits a choice or a lookup with all its attempts. The default is ReadTimeout if that is set, and
	// otherwise 0.5 seconds.
	LookupTimeout time.Duration
	// MaxWait is the longest time for which a request of Choose waits in the queue, unless it has MaxWaitMs; 50 seconds
	// by default. A negative value turns waiting off.
	MaxWait time.Duration
	// ReadTimeout limits another read with all its attempts; 2 seconds by default. An earlier deadline of the context
	// replaces any timeout.
	ReadTimeout time.Duration
	// WriteTimeout limits a write with all its attempts; 15 seconds by default.
	WriteTimeout time.Duration
	// ConnectTimeout limits the time for a connection; 1 second by default.
	ConnectTimeout time.Duration
	// MaxResponseBytes is the size of the largest message that is received; 64 MiB by default.
	MaxResponseBytes int
	// DialOptions are added to the options of all connections, for instance for tracing.
	DialOptions []grpc.DialOption
}

func (c Config) withDefaults() Config {
	c.LookupTimeout = cmp.Or(c.LookupTimeout, c.ReadTimeout, 500*time.Millisecond)
	// Load balancers commonly close a connection that is silent for a minute.
	c.MaxWait = cmp.Or(c.MaxWait, 50*time.Second)
	c.ReadTimeout = cmp.Or(c.ReadTimeout, 2*time.Second)
	c.WriteTimeout = cmp.Or(c.WriteTimeout, 15*time.Second)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, time.Second)
	c.MaxResponseBytes = cmp.Or(c.MaxResponseBytes, 64<<20)
	return c
}
