package prefixd

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"

	"prefixd.invalid/client/inferencecache"
)

// fakeName is a name whose addresses a test sets.
type fakeName struct {
	client      *Client
	nodes       atomic.Pointer[[]*fakeNode]
	resolutions atomic.Int32
}

func newFakeName(t *testing.T, config Config, name string, nodes ...*fakeNode) *fakeName {
	t.Helper()
	config.Servers = []string{name}
	f := &fakeName{client: newClient(t, config)}
	f.nodes.Store(&nodes)
	f.client.nodes.resolve = func(context.Context, string) ([]string, error) {
		f.resolutions.Add(1)
		var addresses []string
		for _, node := range *f.nodes.Load() {
			addresses = append(addresses, node.address)
		}
		if len(addresses) == 0 {
			return nil, errors.New("no such host")
		}
		return addresses, nil
	}
	return f
}

// resolveTo changes the addresses, and lets the client resolve the name.
func (f *fakeName) resolveTo(nodes ...*fakeNode) {
	f.nodes.Store(&nodes)
	f.client.nodes.update(f.client.nodes.servers[0])
}

func (f *fakeName) firstAddress() string {
	f.client.nodes.mu.Lock()
	defer f.client.nodes.mu.Unlock()
	return f.client.nodes.servers[0].nodes[0].address
}

func report(t *testing.T, client *Client) {
	t.Helper()
	if _, err := client.ReportCacheState(t.Context(), nil); err != nil {
		t.Error(err)
	}
}

func TestEachAddressOfANameIsANode(t *testing.T) {
	a, b := startNode(t, nil), startNode(t, nil)
	name := newFakeName(t, Config{}, "nodes.invalid:1")
	name.resolveTo(a, b, a)
	// A name that doesn't resolve keeps its addresses.
	name.resolveTo()
	for range 10 {
		lookup(t, name.client)
	}
	if a.callCount() != 5 || b.callCount() != 5 {
		t.Errorf("%d and %d calls", a.callCount(), b.callCount())
	}
	if count := name.resolutions.Load(); count > 3 {
		t.Errorf("%d resolutions", count)
	}
}

func TestACallFindsANodeAtANewAddress(t *testing.T) {
	for kind, answer := range map[string]func(context.Context) error{"failed": fails(codes.Unavailable), "silent": hangs} {
		t.Run(kind, func(t *testing.T) {
			old, moved := startNode(t, answer), startNode(t, nil)
			name := newFakeName(t, Config{ReadTimeout: resolveInterval / 2}, "nodes.invalid:1")
			name.client.nodes.health[read].minDelay = minHedgeDelay
			name.resolveTo(old)
			name.client.nodes.servers[0].resolvedAt = time.Now().Add(-resolveIntervalAfterFailure)
			name.nodes.Store(&[]*fakeNode{moved})
			if server := lookup(t, name.client); server != moved.address {
				t.Errorf("%s answered", server)
			}
		})
	}
}

func TestANameIsResolvedAgainAndAgain(t *testing.T) {
	name := newFakeName(t, Config{}, "nodes.invalid:1")
	nodes := name.client.nodes
	now := time.Now()
	for _, interval := range []time.Duration{resolveInterval, resolveIntervalAfterFailure} {
		for range 2 {
			moved := startNode(t, nil)
			name.nodes.Store(&[]*fakeNode{moved})
			now = now.Add(interval)
			nodes.refresh(now, interval == resolveIntervalAfterFailure)
			for deadline := time.Now().Add(10 * time.Second); name.firstAddress() != moved.address; {
				if time.Now().After(deadline) {
					t.Fatalf("the name was not resolved again after %v", interval)
				}
				time.Sleep(time.Millisecond)
			}
		}
	}
}

func TestWritesStayOnTheirNodeWhenAddressesAreAdded(t *testing.T) {
	nodes := []*fakeNode{startNode(t, nil)}
	name := newFakeName(t, Config{}, "nodes.invalid:1")
	for range 6 {
		name.resolveTo(nodes...)
		report(t, name.client)
		nodes = append(slices.Clone(nodes), startNode(t, nil))
	}
	if count := nodes[0].callCount(); count != 6 {
		t.Errorf("the first node got %d writes", count)
	}
}

func TestARemovedNodeFinishesItsWriteAndIsClosed(t *testing.T) {
	var name *fakeName
	other := startNode(t, nil)
	removed := startNode(t, func(context.Context) error {
		name.resolveTo(other)
		return nil
	})
	name = newFakeName(t, Config{}, "nodes.invalid:1")
	name.resolveTo(removed)
	name.client.nodes.servers[0].resolvedAt = time.Now()
	connection := name.client.nodes.servers[0].nodes[0].connection
	report(t, name.client)
	if other.callCount() != 0 {
		t.Error("the write was repeated")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	for state := connection.GetState(); state != connectivity.Shutdown; state = connection.GetState() {
		if !connection.WaitForStateChange(ctx, state) {
			t.Fatal("the connection stays open")
		}
	}
}

func TestTLSVerifiesTheNameAndNotTheAddress(t *testing.T) {
	// The certificate of httptest is valid for example.com and 127.0.0.1.
	issuer := httptest.NewTLSServer(nil)
	issuer.Close()
	roots := x509.NewCertPool()
	roots.AddCert(issuer.Certificate())
	node := startNode(t, nil, grpc.Creds(credentials.NewServerTLSFromCert(&issuer.TLS.Certificates[0])))

	valid := newFakeName(t, Config{TLS: &tls.Config{RootCAs: roots}}, "example.com:1")
	valid.resolveTo(node)
	lookup(t, valid.client)

	other := newFakeName(t, Config{TLS: &tls.Config{RootCAs: roots}, ReadTimeout: time.Second}, "other.invalid:1")
	other.resolveTo(node)
	_, err := other.client.LookupRoute(t.Context(), &inferencecache.LookupRouteRequest{})
	if err == nil || !strings.Contains(err.Error(), "not other.invalid") {
		t.Errorf("error %v", err)
	}
}

func TestLocalhostIsOneNode(t *testing.T) {
	node := startNode(t, nil)
	name := newFakeName(t, Config{}, strings.Replace(node.address, "127.0.0.1", "localhost", 1))
	lookup(t, name.client)
	if count := name.resolutions.Load(); count != 0 {
		t.Errorf("%d resolutions", count)
	}
}

func TestTheSystemResolvesToAddressesWithThePort(t *testing.T) {
	addresses, err := resolveWithSystem(t.Context(), "localhost:9090")
	if err != nil || !slices.Contains(addresses, "127.0.0.1:9090") {
		t.Errorf("addresses %v, error %v", addresses, err)
	}
}
