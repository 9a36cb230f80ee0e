package quarry

import (
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"math"
	"net/http"
	"net/url"
	"strings"
	"time"

	"quarry/internal/rules"
)

// namespace implements Objects by requests to the gateway.
type namespace struct {
	client *Client
	name   string
}

// about runs a call on one key that has neither a body nor a result beyond its headers.
func (c *call) about(ctx context.Context) (http.Header, error) {
	if err := rules.Key(c.key); err != nil {
		return nil, invalid(c.op, c.key, err)
	}
	return c.headers(ctx)
}

func (n *namespace) Stat(ctx context.Context, key string) (Stat, error) {
	header, err := n.call("stat", http.MethodHead, key).about(ctx)
	if err != nil {
		return Stat{}, err
	}
	return readStat(key, header), nil
}

func (n *namespace) Persist(ctx context.Context, key string) (Stat, error) {
	call := n.call("persist", http.MethodPost, key)
	call.query.Set("persist", "")
	call.header.Set("X-Quarry-Wait-Ms", fmt.Sprint(time.Hour.Milliseconds()))
	header, err := call.about(ctx)
	if err != nil {
		return Stat{}, err
	}
	return storedStat(key, header), nil
}

func (n *namespace) Delete(ctx context.Context, key string) (Deletion, error) {
	header, err := n.call("delete", http.MethodDelete, key).about(ctx)
	return Deletion(header.Get("X-Quarry-Deletion")), err
}

func (n *namespace) Get(ctx context.Context, key string, options GetOptions) (*Reader, error) {
	err := rules.First(rules.Key(key), rules.Range(options.Offset, options.Length), rules.Conditions(false, options.IfETag))
	if err != nil {
		return nil, invalid("get", key, err)
	}
	call := n.call("get", http.MethodGet, key)
	if options.IfETag != "" {
		call.header.Set("If-Match", `"`+options.IfETag+`"`)
	}
	if options.Length > 0 && options.Length < math.MaxInt64-options.Offset {
		call.header.Set("Range", fmt.Sprintf("bytes=%d-%d", options.Offset, options.Offset+options.Length-1))
	} else if options.Offset > 0 {
		call.header.Set("Range", fmt.Sprintf("bytes=%d-", options.Offset))
	}
	response, err := call.run(ctx)
	if failure := (*Error)(nil); errors.As(err, &failure) && failure.Code == "InvalidRange" {
		return call.emptyRange(ctx, options.Offset)
	} else if err != nil {
		return nil, err
	}
	stat, body := readStat(key, response.Header), &download{ReadCloser: response.Body, ctx: ctx, key: key}
	if response.ContentLength == stat.Size {
		body.expected = response.Header.Get("X-Quarry-Checksum")
		body.sum = crc32.New(crc32.MakeTable(crc32.Castagnoli))
	}
	return &Reader{body, stat}, nil
}

// emptyRange completes a get that starts past the end, which S3 treats as an error.
func (c *call) emptyRange(ctx context.Context, offset int64) (*Reader, error) {
	c.method = http.MethodHead
	c.header.Del("Range")
	header, err := c.headers(ctx)
	if err != nil {
		return nil, err
	}
	if stat := readStat(c.key, header); stat.Size <= offset {
		return &Reader{http.NoBody, stat}, nil
	}
	return nil, &Error{Op: c.op, Key: c.key, Kind: ErrChanged}
}

// download verifies the checksum of a whole object, and names the errors of a transfer.
type download struct {
	io.ReadCloser
	ctx      context.Context
	key      string
	expected string
	sum      hash.Hash32
}

func (d *download) Read(buffer []byte) (int, error) {
	length, err := d.ReadCloser.Read(buffer)
	if d.expected != "" {
		d.sum.Write(buffer[:length])
		if err == io.EOF && fmt.Sprintf("%08x", d.sum.Sum32()) != d.expected {
			// io.ReadFull would drop an error that comes with the last bytes.
			return 0, &Error{Op: "get", Key: d.key, Kind: ErrCorrupt}
		}
	}
	if err != nil && err != io.EOF {
		err = &Error{Op: "get", Key: d.key, Kind: ErrUnavailable, Err: rules.First(d.ctx.Err(), err)}
	}
	return length, err
}

func (n *namespace) List(ctx context.Context, options ListOptions) (Page, error) {
	call := n.call("list", http.MethodGet, "")
	call.query = url.Values{"list-type": {"2"}, "encoding-type": {"url"}, "prefix": {options.Prefix}}
	if options.Folders {
		call.query.Set("delimiter", "/")
	}
	if options.Cursor != "" {
		call.query.Set("continuation-token", options.Cursor)
	}
	if 0 < options.Limit && options.Limit < 1000 {
		call.query.Set("max-keys", fmt.Sprint(options.Limit))
	}
	response, err := call.run(ctx)
	if err != nil {
		return Page{}, err
	}
	defer response.Body.Close()
	page, err := readPage(response.Body)
	if err != nil {
		return Page{}, &Error{Op: "list", Key: options.Prefix, Kind: ErrUnavailable, Err: rules.First(ctx.Err(), err)}
	}
	return page, nil
}

func readPage(body io.Reader) (Page, error) {
	var result struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []struct {
			Key, ETag    string
			Size         int64
			LastModified time.Time
		}
		CommonPrefixes        []struct{ Prefix string }
		NextContinuationToken string
	}
	text, err := io.ReadAll(io.LimitReader(body, 16<<20))
	err = rules.First(err, xml.Unmarshal(text, &result))
	decode := func(encoded string) string {
		key, keyErr := url.QueryUnescape(encoded)
		err = rules.First(err, keyErr)
		return key
	}
	page := Page{Next: result.NextContinuationToken}
	for _, entry := range result.Contents {
		page.Objects = append(page.Objects, Stat{
			Key:      decode(entry.Key),
			Size:     entry.Size,
			ETag:     strings.Trim(entry.ETag, `"`),
			Modified: entry.LastModified.Truncate(time.Second).UTC(),
		})
	}
	for _, folder := range result.CommonPrefixes {
		page.Folders = append(page.Folders, decode(folder.Prefix))
	}
	return page, err
}
