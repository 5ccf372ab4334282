package prefixd

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"prefixd.invalid/client/engine"
	"prefixd.invalid/client/gatewaypb"
	"prefixd.invalid/client/inferencecache"
)

const (
	// Idle time of a connection before a ping, the lowest that gRPC allows, and the timeout of its response. Data that
	// isn't acknowledged for pingTimeout ends the connection too.
	pingInterval = 10 * time.Second
	pingTimeout  = 2 * time.Second

	// Shortest time between two resolutions of a name, while calls succeed and after a failure.
	resolveInterval             = 10 * time.Second
	resolveIntervalAfterFailure = time.Second
	// maxAddresses limits the nodes of one name.
	maxAddresses = 16
)

// nodeSet has a node for each address of the configured servers. The rules are in docs/contributing/client-failover.md. It is
// safe for concurrent use.
type nodeSet struct {
	config *Config
	// Each kind of call has its own health, because a node that can't commit still answers lookups.
	health [callKinds]*nodeHealth
	// resolve returns the addresses of host:port as ip:port.
	resolve func(ctx context.Context, server string) ([]string, error)
	// ctx ends when the client is closed.
	ctx    context.Context
	cancel context.CancelFunc

	mu      sync.Mutex
	servers []*server
	// users counts the references to each open node: one from its server, and one from each attempt and stream.
	users map[*node]int
}

// server is an element of Config.Servers.
type server struct {
	name string
	// nodes has one node for the name itself, until the name has been resolved.
	nodes       []*node
	isFixed     bool
	isResolving bool
	resolvedAt  time.Time
}

type node struct {
	// server describes the node in errors.
	server string
	// address is empty if gRPC resolves the name.
	address    string
	connection *grpc.ClientConn
	cache      inferencecache.InferenceCacheClient
	engines    engine.EngineReportsClient
	gateway    gatewaypb.GatewayClient
}

func newNodeSet(config *Config) (*nodeSet, error) {
	s := &nodeSet{config: config, resolve: resolveWithSystem, users: map[*node]int{}}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	for kind := range callKinds {
		s.health[kind] = newNodeHealth(kind)
	}
	for _, name := range config.Servers {
		if err := s.addServer(strings.TrimSpace(name)); err != nil {
			s.close()
			return nil, &ConfigError{Server: name, Reason: err.Error()}
		}
	}
	s.publish()
	return s, nil
}

func (s *nodeSet) addServer(name string) error {
	host, _, err := net.SplitHostPort(name)
	if err != nil {
		return err
	}
	first, err := newNode(name, "", s.config)
	if err != nil {
		return err
	}
	s.users[first] = 1
	s.servers = append(s.servers, &server{name: name, nodes: []*node{first}, isFixed: isOneNode(host)})
	return nil
}

// isOneNode returns true for an IP address, and for localhost, whose addresses belong to one machine.
func isOneNode(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil || strings.EqualFold(host, "localhost")
}

// refresh starts to resolve the names that are due. It doesn't wait.
func (s *nodeSet) refresh(now time.Time, afterFailure bool) {
	interval := resolveInterval
	if afterFailure {
		interval = resolveIntervalAfterFailure
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, server := range s.servers {
		if server.isFixed || server.isResolving || now.Sub(server.resolvedAt) < interval {
			continue
		}
		server.isResolving = true
		server.resolvedAt = now
		go s.update(server)
	}
}

// update resolves a name, and replaces its nodes. A name that doesn't resolve keeps its nodes.
func (s *nodeSet) update(server *server) {
	addresses, err := s.resolve(s.ctx, server.name)
	s.mu.Lock()
	defer s.mu.Unlock()
	server.isResolving = false
	if err != nil || s.ctx.Err() != nil {
		return
	}
	slices.Sort(addresses)
	addresses = slices.Compact(addresses)
	var nodes []*node
	for _, address := range addresses[:min(len(addresses), maxAddresses)] {
		if known := slices.IndexFunc(server.nodes, func(n *node) bool { return n.address == address }); known >= 0 {
			nodes = append(nodes, server.nodes[known])
		} else if added, err := newNode(server.name, address, s.config); err == nil {
			nodes = append(nodes, added)
			s.users[added] = 1
		}
	}
	if len(nodes) == 0 || slices.Equal(nodes, server.nodes) {
		return
	}
	previous := server.nodes
	server.nodes = nodes
	s.publish()
	for _, node := range previous {
		if !slices.Contains(nodes, node) {
			s.releaseLocked(node)
		}
	}
}

// publish makes the current nodes available to calls.
func (s *nodeSet) publish() {
	var nodes []*node
	for _, server := range s.servers {
		nodes = append(nodes, server.nodes...)
	}
	first := rand.IntN(len(nodes))
	for _, health := range s.health {
		health.setNodes(nodes, first)
	}
}

// hold keeps the connection of a node open until release is called, even if the node's address is removed. A connection
// that is closed already fails its calls with a retryable error.
func (s *nodeSet) hold(node *node) (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.users[node]++
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.releaseLocked(node)
	}
}

func (s *nodeSet) releaseLocked(node *node) {
	s.users[node]--
	if s.users[node] == 0 {
		delete(s.users, node)
		go node.connection.Close()
	}
}

func (s *nodeSet) close() error {
	s.cancel()
	s.mu.Lock()
	defer s.mu.Unlock()
	var failures []error
	for node := range s.users {
		failures = append(failures, node.connection.Close())
	}
	return errors.Join(failures...)
}

func resolveWithSystem(ctx context.Context, server string) ([]string, error) {
	host, port, err := net.SplitHostPort(server)
	if err != nil {
		return nil, err
	}
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	var addresses []string
	for _, ip := range ips {
		addresses = append(addresses, net.JoinHostPort(ip, port))
	}
	return addresses, err
}

// newNode returns the node at one address of a name, or at the name itself if the address is empty. TLS verifies the
// name in either case.
func newNode(name, address string, config *Config) (*node, error) {
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		transport = credentials.NewTLS(config.TLS)
	}
	reconnect := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	pings := keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout, PermitWithoutStream: true}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: config.ConnectTimeout}),
		grpc.WithKeepaliveParams(pings),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(config.MaxResponseBytes)),
		grpc.WithDisableServiceConfig(),
		// HTTPS_PROXY is meant for the internet. A dialer in DialOptions can use a proxy.
		grpc.WithNoProxy(),
	}
	if token := strings.TrimSpace(config.Token); token != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearerToken(token)))
	}
	target := name
	description := name
	if address != "" {
		fixed := manual.NewBuilderWithScheme("prefixd")
		fixed.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: address}}})
		options = append(options, grpc.WithResolvers(fixed))
		target = "prefixd:///" + name
		description = name + " (" + address + ")"
	}
	connection, err := grpc.NewClient(target, append(options, config.DialOptions...)...)
	if err != nil {
		return nil, err
	}
	return &node{
		server:     description,
		address:    address,
		connection: connection,
		cache:      inferencecache.NewInferenceCacheClient(connection),
		engines:    engine.NewEngineReportsClient(connection),
		gateway:    gatewaypb.NewGatewayClient(connection),
	}, nil
}
