package tests

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"quarry"
)

// scripted returns a namespace on a server that handles its requests in order, and their count.
func scripted(t *testing.T, script ...http.HandlerFunc) (quarry.Objects, *atomic.Int32) {
	var count atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		script[count.Add(1)-1](writer, request)
	}))
	t.Cleanup(server.Close)
	config := quarry.Config{Endpoint: server.URL, AccessKey: "a", SecretKey: "s", RetryFor: timeout}
	return must(quarry.New(config)).Objects("name"), &count
}

func reply(status int, code string) http.HandlerFunc {
	return func(writer http.ResponseWriter, request *http.Request) {
		io.Copy(io.Discard, request.Body)
		writer.Header().Set("X-Quarry-Error", code)
		writer.WriteHeader(status)
	}
}

func hangUp(_ http.ResponseWriter, request *http.Request) {
	io.Copy(io.Discard, request.Body)
	panic(http.ErrAbortHandler)
}

func TestAPutIsRetriedOnlyIfItsSourceCanRewind(t *testing.T) {
	objects, count := scripted(t, reply(503, "SlowDown"), func(_ http.ResponseWriter, request *http.Request) {
		// e3069283 is the check value of CRC-32C.
		equal(t, string(must(io.ReadAll(request.Body))), "9\r\n123456789\r\n0\r\nx-amz-checksum-crc32c:4waSgw==\r\n\r\n")
	}, reply(503, "SlowDown"))
	body := strings.NewReader("0123456789")
	must(body.ReadByte())
	must(objects.Put(ctx, "key", body, 9, plain))
	fails(t, errorOf(objects.Put(ctx, "key", io.MultiReader(strings.NewReader("data")), 4, plain)), quarry.ErrUnavailable)
	equal(t, count.Load(), 3)
}

func TestALostReplyRepeatsAReadButNoChange(t *testing.T) {
	objects, count := scripted(t, hangUp, reply(502, ""), hangUp, hangUp, reply(502, ""), reply(200, ""))
	fails(t, errorOf(objects.Delete(ctx, "key")), quarry.ErrIndeterminate)
	fails(t, errorOf(put(objects, "key", "data", plain)), quarry.ErrIndeterminate)
	fails(t, errorOf(put(objects, "key", "data", plain)), quarry.ErrIndeterminate)
	must(objects.Stat(ctx, "key"))
	equal(t, count.Load(), 6)
}

func TestADamagedOrCutDownloadIsAnError(t *testing.T) {
	send := func(data string) http.HandlerFunc {
		return func(writer http.ResponseWriter, _ *http.Request) {
			for name, value := range map[string]string{"Content-Length": "9", "X-Quarry-Length": "9", "X-Quarry-Checksum": "e3069283"} {
				writer.Header().Set(name, value)
			}
			io.WriteString(writer, data)
		}
	}
	objects, _ := scripted(t, send("123456789"), send("123456780"), send("1234"))
	equal(t, get(objects, "key", whole), "123456789")
	fails(t, errorOf(io.ReadFull(must(objects.Get(ctx, "key", whole)), make([]byte, 9))), quarry.ErrCorrupt)
	fails(t, errorOf(io.ReadAll(must(objects.Get(ctx, "key", whole)))), quarry.ErrUnavailable)
}

func TestAFileIsNotEmptyBehindAProxyThatDropsHeaders(t *testing.T) {
	bare := func(writer http.ResponseWriter, _ *http.Request) { io.WriteString(writer, "data") }
	objects, _ := scripted(t, bare, bare)
	equal(t, string(must(io.ReadAll(must(quarry.Open(ctx, objects, "key"))))), "data")
}

func TestACancelledCallEnds(t *testing.T) {
	cancelled, cancel := context.WithCancel(ctx)
	objects, _ := scripted(t, func(_ http.ResponseWriter, request *http.Request) {
		cancel()
		<-request.Context().Done()
	})
	fails(t, errorOf(objects.Persist(cancelled, "key")), context.Canceled)
}

func TestAMissingSocketIsNoMissingObject(t *testing.T) {
	objects := must(quarry.New(quarry.Config{Socket: filepath.Join(t.TempDir(), "none"), RetryFor: -1})).Objects("name")
	file := must(os.Open("faults_test.go"))
	defer file.Close()
	for _, err := range []error{errorOf(objects.Stat(ctx, "key")), errorOf(objects.PutFile(ctx, "key", file, 0, 1, plain))} {
		fails(t, err, quarry.ErrUnavailable)
		equal(t, errors.Is(err, quarry.ErrNotFound), false)
	}
	fails(t, errorOf(quarry.New(quarry.Config{})), quarry.ErrInvalid)
}
