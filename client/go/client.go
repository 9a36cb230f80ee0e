package quarry

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// Config says how to reach a gateway.
type Config struct {
	// Socket is the path of the gateway's Unix socket. If it is set, all calls use it, and need no access key.
	Socket string

	// Endpoint is a URL such as "https://gateway.example:9000".
	Endpoint  string
	AccessKey string
	SecretKey string
	// TLS may name the roots of a private authority.
	TLS *tls.Config

	// RetryFor is how long a call starts new attempts after ErrUnavailable. Zero means 30 s, and a negative value none.
	RetryFor time.Duration
}

// ConfigFromEnv reads the variables that `quarry up --gateway` prints.
func ConfigFromEnv() Config {
	return Config{
		Socket:    os.Getenv("QUARRY_GATEWAY_SOCKET"),
		Endpoint:  os.Getenv("AWS_ENDPOINT_URL"),
		AccessKey: os.Getenv("AWS_ACCESS_KEY_ID"),
		SecretKey: os.Getenv("AWS_SECRET_ACCESS_KEY"),
	}
}

// Client holds the connections to a gateway.
type Client struct {
	config    Config
	base      string
	transport *http.Transport
}

var dialer = net.Dialer{Timeout: 10 * time.Second}

// New checks the configuration. The client connects at its first call.
func New(config Config) (*Client, error) {
	if config.RetryFor == 0 {
		config.RetryFor = 30 * time.Second
	}
	client := &Client{config: config, base: "http://quarry"}
	client.transport = &http.Transport{
		DialContext:           client.dial,
		TLSClientConfig:       config.TLS,
		TLSHandshakeTimeout:   dialer.Timeout,
		DisableCompression:    true,
		ExpectContinueTimeout: 30 * time.Second,
		MaxIdleConnsPerHost:   64,
		// A put on a connection that the gateway is just closing would be indeterminate, so the client closes first.
		IdleConnTimeout: 4 * time.Second,
	}
	if config.Socket != "" {
		client.config.Socket = absoluteSocket(config.Socket)
		return client, nil
	}
	endpoint, err := url.Parse(strings.TrimSuffix(config.Endpoint, "/"))
	if err != nil || endpoint.Scheme != "http" && endpoint.Scheme != "https" || endpoint.Host == "" ||
		*endpoint != (url.URL{Scheme: endpoint.Scheme, Host: endpoint.Host}) {
		return nil, invalid("connect", config.Endpoint, errors.New("set Socket, or an Endpoint like https://HOST:PORT"))
	}
	if config.AccessKey == "" || config.SecretKey == "" {
		return nil, invalid("connect", config.Endpoint, errors.New("an Endpoint needs AccessKey and SecretKey"))
	}
	client.base = endpoint.String()
	return client, nil
}

// socketPathMax is the length of the longest path that the address of a Unix socket holds on every system.
const socketPathMax = 103

// absoluteSocket lets later connections find the socket after the process has changed its working directory.
// An abstract name stays as it is, and so does a path that would become too long.
func absoluteSocket(path string) string {
	folder, err := os.Getwd()
	// filepath.Abs would remove "..", which is wrong after a symbolic link.
	absolute := folder + string(filepath.Separator) + path
	if err != nil || filepath.IsAbs(path) || path[0] == '@' || len(absolute) > socketPathMax {
		return path
	}
	return absolute
}

func (c *Client) dial(ctx context.Context, network, address string) (net.Conn, error) {
	if c.config.Socket != "" {
		network, address = "unix", c.config.Socket
	}
	return dialer.DialContext(ctx, network, address)
}

// Close closes the idle connections.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Objects names a namespace. If it does not exist, its calls fail with ErrNoNamespace.
func (c *Client) Objects(name string) Objects { return &namespace{c, name} }

// NamespaceOptions are the settings of a new namespace. The gateway chooses its origin.
type NamespaceOptions struct {
	// Overwrite lets a put replace an object.
	Overwrite bool
	// Copies is 1 to 3. Zero means 2.
	Copies int
}

// CreateObjects creates a namespace, or fails with ErrExists.
func (c *Client) CreateObjects(ctx context.Context, name string, options NamespaceOptions) (Objects, error) {
	objects := &namespace{c, name}
	call := objects.call("create", http.MethodPut, "")
	call.header.Set("X-Quarry-Overwrite", strconv.FormatBool(options.Overwrite))
	if options.Copies != 0 {
		call.header.Set("X-Quarry-Copies", fmt.Sprint(options.Copies))
	}
	if _, err := call.headers(ctx); err != nil {
		return nil, err
	}
	return objects, nil
}
