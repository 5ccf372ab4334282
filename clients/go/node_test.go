package prefixd_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"

	prefixd "prefixd.invalid/client"
	"prefixd.invalid/client/inferencecache"
)

// TestMain starts a node for the examples, and gives them its address in the environment variable PREFIXD_SERVER. The variable PREFIXD_BINARY
// has the path of the program prefixd.
func TestMain(m *testing.M) {
	code, err := runWithNode(m)
	if err != nil {
		log.Fatal(err)
	}
	os.Exit(code)
}

func runWithNode(m *testing.M) (int, error) {
	binary := os.Getenv("PREFIXD_BINARY")
	if binary == "" {
		binary = "../../target/debug/prefixd"
	}
	dir, err := os.MkdirTemp("", "prefixd")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	// A loopback address of this process, so that the ports are free.
	host := fmt.Sprintf("127.%d.%d.251", 1+os.Getpid()/200%250, 1+os.Getpid()%200)
	node := exec.Command(binary, "serve", "--node-name=n0", "--data-dir="+filepath.Join(dir, "data"), "--grpc-addr="+host+":9090",
		"--http-addr="+host+":8080", "--internal-addr="+host+":8081", "--node-addr="+host+":9091")
	output, err := os.Create(filepath.Join(dir, "log"))
	if err != nil {
		return 0, err
	}
	defer output.Close()
	node.Stdout, node.Stderr = output, output
	if err := node.Start(); err != nil {
		return 0, fmt.Errorf("the tests need a node: build it with `cargo build`, or set PREFIXD_BINARY: %w", err)
	}
	defer func() {
		node.Process.Kill()
		node.Wait()
	}()
	if err := waitUntilServing(host + ":9090"); err != nil {
		text, _ := os.ReadFile(output.Name())
		return 0, fmt.Errorf("the node does not start: %w\n%s", err, text)
	}
	os.Setenv("PREFIXD_SERVER", host+":9090")
	return m.Run(), nil
}

func waitUntilServing(server string) error {
	connection, err := grpc.NewClient(server, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	health := grpc_health_v1.NewHealthClient(connection)
	for {
		answer, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{}, grpc.WaitForReady(true))
		if err != nil || answer.Status == grpc_health_v1.HealthCheckResponse_SERVING {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func TestStreamMetrics(t *testing.T) {
	server := os.Getenv("PREFIXD_SERVER")
	client, err := prefixd.New(prefixd.Config{Servers: []string{server}})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	metrics, err := client.StreamMetrics(t.Context(), &inferencecache.StreamMetricsRequest{Names: []string{"prefixd_event_streams"}, IntervalMs: 1000})
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		metric, err := metrics.Recv()
		if err != nil {
			t.Fatal(err)
		}
		if metric.Name != "prefixd_event_streams" || metrics.Server() != server {
			t.Errorf("metric %v from %s", metric, metrics.Server())
		}
	}
}

// TestReadme checks that the code in README.md is part of the examples, which are run.
func TestReadme(t *testing.T) {
	readme, err := os.ReadFile("README.md")
	if err != nil {
		t.Fatal(err)
	}
	examples, err := os.ReadFile("example_test.go")
	if err != nil {
		t.Fatal(err)
	}
	unindented := strings.ReplaceAll(string(examples), "\n\t", "\n")
	blocks := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllSubmatch(readme, -1)
	if len(blocks) == 0 {
		t.Error("README.md has no code")
	}
	for _, block := range blocks {
		if !strings.Contains(unindented, string(block[1])) {
			t.Errorf("this code is not in example_test.go:\n%s", block[1])
		}
	}
}
