//go:build unix

package quarry

import (
	"bufio"
	"bytes"
	"io"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"syscall"

	"quarry/internal/rules"
)

// handOver sends a request with a descriptor on a connection of its own, which net/http cannot do.
func (c *Client) handOver(request *http.Request, file *os.File, isConnected *atomic.Bool) (*http.Response, error) {
	var head bytes.Buffer
	request.Close = true
	if err := request.Write(&head); err != nil {
		return nil, err
	}
	// Unlike Fd, this leaves the file's mode alone, and keeps the descriptor open while it is sent.
	raw, err := file.SyscallConn()
	if err != nil {
		return nil, err
	}
	ctx := request.Context()
	conn, err := c.dial(ctx, "", "")
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	done := make(chan struct{})
	defer close(done)
	go func() {
		select {
		case <-ctx.Done():
			conn.Close()
		case <-done:
		}
	}()

	var sendErr error
	err = raw.Control(func(descriptor uintptr) {
		_, _, sendErr = conn.(*net.UnixConn).WriteMsgUnix(head.Next(1), syscall.UnixRights(int(descriptor)), nil)
	})
	if err := rules.First(err, sendErr); err != nil {
		return nil, err
	}
	isConnected.Store(true)
	// If the gateway refuses early, the write fails and the reply says why.
	_, sendErr = head.WriteTo(conn)
	response, err := http.ReadResponse(bufio.NewReader(conn), request)
	if err != nil {
		return nil, rules.First(sendErr, err)
	}
	// The headers have the outcome, and the body only its text.
	body, _ := io.ReadAll(io.LimitReader(response.Body, errorBytesMax))
	response.Body = io.NopCloser(bytes.NewReader(body))
	return response, nil
}
