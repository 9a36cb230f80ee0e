//go:build !unix

package quarry

import (
	"errors"
	"net/http"
	"os"
	"sync/atomic"
)

func (c *Client) handOver(*http.Request, *os.File, *atomic.Bool) (*http.Response, error) {
	return nil, errors.New("this system cannot hand over a descriptor")
}
