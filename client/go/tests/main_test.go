// Package tests runs the same tests on the fake and, if $QUARRY_BINARY names the `quarry` command, on a local cluster.
package tests

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"sync/atomic"
	"testing"
	"time"

	"quarry"
	"quarry/quarrytest"
)

const timeout = 2 * time.Minute

var (
	ctx     = context.Background()
	region  = flag.String("region", "256MiB", "the memory of each data node")
	gateway struct {
		Endpoint, Socket string
		AccessKey        string `json:"access_key"`
		SecretKey        string `json:"secret_key"`
	}
	namespaces atomic.Int32
)

func TestMain(m *testing.M) {
	flag.Parse()
	if binary := os.Getenv("QUARRY_BINARY"); binary != "" {
		defer up(binary)()
	}
	m.Run()
}

// up starts a cluster, which also stops if this process dies.
func up(binary string) (stop func()) {
	dir, err := os.MkdirTemp("", "quarry-go")
	if err != nil {
		log.Fatal(err)
	}
	command := exec.Command(binary, "up", "--gateway", "--stop-on-eof", "--dir", dir, "--region", *region, "-o", "json")
	var output bytes.Buffer
	command.Stderr = io.MultiWriter(os.Stderr, &output)
	stdin, _ := command.StdinPipe()
	stdout, _ := command.StdoutPipe()
	if err := command.Start(); err != nil {
		log.Fatal(err)
	}
	if err := json.NewDecoder(stdout).Decode(&struct{ Gateway any }{&gateway}); err != nil || gateway.Socket == "" {
		log.Fatalf("quarry up reported no gateway: %v", err)
	}
	return func() {
		stdin.Close()
		command.Wait()
		failOnPanic("the gateway", output.Bytes())
		for _, path := range must(filepath.Glob(filepath.Join(dir, "*", "log"))) {
			failOnPanic(path, must(os.ReadFile(path)))
		}
		os.RemoveAll(dir)
	}
}

// failOnPanic ends the tests if a process has panicked, which retries would hide.
func failOnPanic(name string, output []byte) {
	if _, rest, found := bytes.Cut(output, []byte("panicked at")); found {
		log.Fatalf("%s: panicked at%.4000s", name, rest)
	}
}

func connect(t testing.TB, route string) *quarry.Client {
	if gateway.Socket == "" {
		t.Skip("QUARRY_BINARY is not set")
	}
	config := quarry.Config{Endpoint: gateway.Endpoint, AccessKey: gateway.AccessKey, SecretKey: gateway.SecretKey}
	if config.RetryFor = timeout; route == "socket" {
		config.Socket = gateway.Socket
	}
	client := must(quarry.New(config))
	t.Cleanup(client.Close)
	return client
}

func create(t testing.TB, route string, options quarry.NamespaceOptions) quarry.Objects {
	if route == "fake" {
		return quarrytest.New(options)
	}
	return must(connect(t, route).CreateObjects(ctx, fmt.Sprint("go-", namespaces.Add(1)), options))
}

// each runs a test in a new namespace on each route, by default all.
func each(t *testing.T, options quarry.NamespaceOptions, test func(*testing.T, quarry.Objects), routes ...string) {
	if routes == nil {
		routes = []string{"fake", "socket", "tcp"}
	}
	for _, route := range routes {
		t.Run(route, func(t *testing.T) {
			defer func() {
				if failure := recover(); failure != nil {
					t.Fatal(failure)
				}
			}()
			test(t, create(t, route, options))
		})
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func fails(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Errorf("expected %q, found: %v", kind, err)
	}
}

func equal[T any](t *testing.T, found, expected T) {
	t.Helper()
	if !reflect.DeepEqual(found, expected) {
		t.Errorf("expected %.200s, found %.200s", fmt.Sprint(expected), fmt.Sprint(found))
	}
}

func eventually(t *testing.T, check func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !check(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("still false after", timeout)
		}
	}
}

func payload(size int) string {
	block := make([]byte, 65521)
	rand.New(rand.NewSource(int64(size))).Read(block)
	data := make([]byte, 0, size+len(block))
	for len(data) < size {
		data = append(data, block...)
	}
	return string(data[:size])
}
