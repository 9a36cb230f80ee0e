package quarry

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"quarry/internal/sigv4"
)

// call is one request and its retries.
type call struct {
	*namespace
	op, method, key string
	query           url.Values
	header          http.Header
	body            *source  // of a put
	file            *os.File // of a host write
	names           []byte   // of a marker, if they precede the body
}

func (n *namespace) call(op, method, key string) *call {
	return &call{namespace: n, op: op, method: method, key: key, query: url.Values{}, header: http.Header{}}
}

// headers runs a call whose reply has no body of interest.
func (c *call) headers(ctx context.Context) (http.Header, error) {
	response, err := c.run(ctx)
	if err != nil {
		return nil, err
	}
	response.Body.Close()
	return response.Header, nil
}

// run returns a successful reply.
func (c *call) run(ctx context.Context) (*http.Response, error) {
	// Such a name would address another resource.
	if c.name == "" || strings.Contains(c.name, "/") {
		return nil, invalid(c.op, c.key, errors.New("a namespace's name is not empty, and has no slash"))
	}
	var giveUp time.Time
	for pause := 20 * time.Millisecond; ; {
		response, failure := c.attempt(ctx)
		if failure == nil {
			return response, nil
		}
		if giveUp.IsZero() {
			giveUp = time.Now().Add(c.client.config.RetryFor)
		}
		if failure.Kind != ErrUnavailable || ctx.Err() != nil || time.Now().After(giveUp) || !c.body.rewind() {
			return nil, failure
		}
		timer := time.NewTimer(pause/2 + time.Duration(rand.Int63n(int64(pause/2))))
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			failure.Err = ctx.Err()
			return nil, failure
		}
		if pause < time.Second {
			pause *= 2
		}
	}
}

func (c *call) attempt(ctx context.Context) (*http.Response, *Error) {
	var isConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isConnected.Store(true) }}
	request, err := http.NewRequestWithContext(httptrace.WithClientTrace(ctx, trace), c.method, c.url(), nil)
	if err != nil {
		return nil, invalid(c.op, c.key, err)
	}
	request.Header = c.header.Clone()
	config, payload := c.client.config, sigv4.EmptyPayload
	var loan *loan
	var body io.Reader = bytes.NewReader(c.names)
	request.ContentLength = int64(len(c.names))
	if c.body != nil && c.body.size != 0 {
		loan = c.body.lend()
		body = io.MultiReader(body, loan)
		if request.ContentLength += c.body.size; c.body.size == ToEnd {
			request.ContentLength = ToEnd
		}
	}
	isLong := request.ContentLength == ToEnd || request.ContentLength > expectBytesMin
	if request.ContentLength != 0 {
		request.Body = io.NopCloser(body)
		if config.Socket == "" {
			payload = sigv4.AddChecksum(request)
		}
	}
	if config.Socket == "" {
		sigv4.Sign(request, config.AccessKey, config.SecretKey, payload, time.Now())
	}
	if isLong && c.file == nil {
		request.Header.Set("Expect", "100-continue")
	}

	var response *http.Response
	if c.file != nil {
		response, err = c.client.handOver(request, c.file, &isConnected)
	} else {
		response, err = c.client.transport.RoundTrip(request)
	}
	sourceErr := loan.end()
	if err == nil && response.StatusCode < 300 {
		return response, nil
	}
	failure := &Error{Op: c.op, Key: c.key, Kind: ErrUnavailable, Err: err}
	if err == nil {
		failure = c.refusal(response)
	} else if isConnected.Load() && c.changes() && !loan.isCutShort() {
		failure.Kind = ErrIndeterminate
	}
	if sourceErr != nil {
		return nil, &Error{Op: c.op, Key: c.key, Err: sourceErr}
	}
	if err != nil && ctx.Err() != nil {
		failure.Err = ctx.Err()
	} else if err != nil {
		// A missing socket must not match ErrNotFound.
		failure.Err = errors.New(err.Error())
	}
	return nil, failure
}

// A longer put waits for the gateway's consent, because a refusal would otherwise break the connection.
const expectBytesMin = 64 << 10

// changes reports whether a repetition could fail, or undo another client's put.
func (c *call) changes() bool { return c.method == http.MethodPut || c.method == http.MethodDelete }

func (c *call) url() string {
	text := c.client.base + "/" + sigv4.Escape(c.name)
	if c.key != "" {
		text += "/" + sigv4.Path(c.key)
	}
	if len(c.query) > 0 {
		text += "?" + sigv4.Query(c.query)
	}
	return text
}
