package quarry

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"quarry/internal/rules"
	"quarry/internal/sigv4"
)

func (n *namespace) Put(ctx context.Context, key string, body io.Reader, size int64, options PutOptions) (Stat, error) {
	if size < ToEnd || size == ToEnd && n.client.config.Socket == "" {
		return Stat{}, invalid("put", key, fmt.Errorf("found the size %d; only the Unix socket takes ToEnd", size))
	}
	call := n.call("put", http.MethodPut, key)
	call.body = newSource(body, size)
	return call.store(ctx, options)
}

func (n *namespace) PutFile(
	ctx context.Context, key string, file *os.File, offset, size int64, options PutOptions,
) (Stat, error) {
	size, err := rules.Window(file, offset, size)
	if err == nil && n.client.config.Socket == "" {
		err = errors.New("PutFile needs Config.Socket")
	}
	if err != nil {
		return Stat{}, invalid("put file", key, err)
	}
	call := n.call("put file", http.MethodPut, key)
	call.file = file
	call.header.Set("X-Quarry-Host-Offset", fmt.Sprint(offset))
	call.header.Set("X-Quarry-Host-Length", fmt.Sprint(size))
	return call.store(ctx, options)
}

func (c *call) store(ctx context.Context, options PutOptions) (Stat, error) {
	if err := rules.First(rules.NewKey(c.key), options.encode(c.header)); err != nil {
		return Stat{}, invalid(c.op, c.key, err)
	}
	c.addNames(options.After)
	header, err := c.headers(ctx)
	if err != nil {
		return Stat{}, err
	}
	return storedStat(c.key, header), nil
}

// Headers have a limited size, so a longer list of a marker's names travels in the body.
const namesInHeaderBytesMax = 63 << 10

// addNames makes the object a marker. It follows the other headers, because they share the limit.
func (c *call) addNames(after []Stat) {
	if len(after) == 0 {
		return
	}
	pairs := make([]string, len(after))
	for index, stat := range after {
		pairs[index] = sigv4.Escape(stat.Key) + "=" + sigv4.Escape(stat.ETag)
	}
	list := strings.Join(pairs, "&")
	var others strings.Builder
	_ = c.header.Write(&others) // a Builder never fails
	if len(c.url())+others.Len()+len(list) <= namesInHeaderBytesMax {
		c.header.Set("X-Quarry-After", list)
		return
	}
	c.names = []byte(list)
	c.header.Set("X-Quarry-After-Length", fmt.Sprint(len(list)))
}

func (o PutOptions) encode(header http.Header) error {
	metadata, err := rules.Metadata(o.Metadata)
	for name, value := range metadata {
		header.Set(metadataPrefix+name, value)
	}
	set := func(isGiven bool, name string, value any) {
		if isGiven {
			header.Set(name, fmt.Sprint(value))
		}
	}
	set(o.Copies != 0, "X-Quarry-Copies", o.Copies)
	set(o.Upload != "", "X-Quarry-Upload", o.Upload)
	set(o.TTL != 0, "X-Quarry-Ttl-Ms", milliseconds(o.TTL))
	set(o.WaitForOrigin != 0, "X-Quarry-Wait-Ms", milliseconds(o.WaitForOrigin))
	set(o.ContentType != "", "Content-Type", o.ContentType)
	set(o.IfAbsent, "If-None-Match", "*")
	set(o.IfETag != "", "If-Match", `"`+o.IfETag+`"`)
	return rules.First(err, rules.Conditions(o.IfAbsent, o.IfETag), rules.Names(len(o.After)),
		rules.Options(o.Copies, string(o.Upload), o.TTL, o.WaitForOrigin, o.ContentType))
}

// milliseconds rounds up, so that a short time does not become none.
func milliseconds(duration time.Duration) int64 {
	return (duration + time.Millisecond - 1).Milliseconds()
}

// source is the caller's reader across the attempts of a put.
type source struct {
	reader io.Reader
	size   int64
	start  int64 // negative if the reader cannot seek
	taken  int64
}

func newSource(reader io.Reader, size int64) *source {
	if seeker, ok := reader.(io.Seeker); ok {
		if start, err := seeker.Seek(0, io.SeekCurrent); err == nil {
			return &source{reader: reader, size: size, start: start}
		}
	}
	return &source{reader: reader, size: size, start: -1}
}

// rewind reports whether another attempt would send the same bytes.
func (s *source) rewind() bool {
	if s == nil || s.taken == 0 {
		return true
	}
	if s.start < 0 {
		return false
	}
	s.taken = 0
	_, err := s.reader.(io.Seeker).Seek(s.start, io.SeekStart)
	return err == nil
}

func (s *source) lend() *loan { return &loan{source: s} }

// loan lets one attempt read the source. net/http may go on reading a body after it has returned the reply.
type loan struct {
	mutex      sync.Mutex
	source     *source
	isOver     bool
	isComplete bool
	err        error
}

func (l *loan) Read(buffer []byte) (int, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	s := l.source
	if l.isComplete {
		return 0, io.EOF
	}
	if l.isOver {
		return 0, errors.New("the attempt is over")
	}
	if s.size != ToEnd && int64(len(buffer)) > s.size-s.taken {
		buffer = buffer[:s.size-s.taken]
	}
	length, err := s.reader.Read(buffer)
	s.taken += int64(length)
	// A reader that verifies its bytes reports the damage with the last ones, which must then not complete the put.
	if err != nil && err != io.EOF {
		l.err = err
		return 0, err
	}
	if s.taken == s.size || s.size == ToEnd && err == io.EOF {
		l.isComplete = true
		return length, nil
	}
	if err == io.EOF {
		err = fmt.Errorf("the body has %d of %d bytes: %w", s.taken, s.size, io.ErrUnexpectedEOF)
	}
	l.err = err
	return length, err
}

// end waits for a running read, refuses later ones, and returns the error of the caller's reader.
func (l *loan) end() error {
	if l == nil {
		return nil
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.isOver = true
	return l.err
}

// isCutShort reports, after end, whether the gateway cannot have received the whole body.
func (l *loan) isCutShort() bool { return l != nil && !l.isComplete }
