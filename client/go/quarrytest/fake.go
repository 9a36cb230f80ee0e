// Package quarrytest has an in-memory namespace for the tests of programs that use Quarry.
package quarrytest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"sort"
	"strings"
	"sync"
	"time"

	"quarry"
	"quarry/internal/rules"
)

// Fake is a namespace whose origin never fails, and whose uploads take no time.
type Fake struct {
	options quarry.NamespaceOptions

	mutex    sync.Mutex
	objects  map[string]*object
	versions int
}

type object struct {
	stat    quarry.Stat
	data    []byte
	after   []quarry.Stat
	holdEnd time.Time
}

var _ quarry.Objects = (*Fake)(nil)

// New returns an empty namespace.
func New(options quarry.NamespaceOptions) *Fake {
	if options.Copies == 0 {
		options.Copies = 2
	}
	return &Fake{options: options, objects: map[string]*object{}}
}

// check returns the error of a call that cannot start.
func check(ctx context.Context, op, key string, invalid ...error) error {
	if err := rules.First(invalid...); err != nil {
		return &quarry.Error{Op: op, Key: key, Kind: quarry.ErrInvalid, Err: err}
	}
	if err := ctx.Err(); err != nil {
		return &quarry.Error{Op: op, Key: key, Kind: quarry.ErrUnavailable, Err: err}
	}
	return nil
}

// Put implements [quarry.Objects].
func (f *Fake) Put(
	ctx context.Context, key string, body io.Reader, size int64, options quarry.PutOptions,
) (quarry.Stat, error) {
	return f.put(ctx, "put", key, body, size, options)
}

// PutFile implements [quarry.Objects].
func (f *Fake) PutFile(
	ctx context.Context, key string, file *os.File, offset, size int64, options quarry.PutOptions,
) (quarry.Stat, error) {
	size, err := rules.Window(file, offset, size)
	if err := check(ctx, "put file", key, err); err != nil {
		return quarry.Stat{}, err
	}
	return f.put(ctx, "put file", key, io.NewSectionReader(file, offset, size), size, options)
}

func (f *Fake) put(
	ctx context.Context, op, key string, body io.Reader, size int64, options quarry.PutOptions,
) (quarry.Stat, error) {
	fresh, err := f.describe(key, size, options)
	if err := check(ctx, op, key, err); err != nil {
		return quarry.Stat{}, err
	}
	if size != quarry.ToEnd {
		body = io.LimitReader(body, size)
	}
	if fresh.data, err = io.ReadAll(body); err == nil && int64(len(fresh.data)) < size {
		err = io.ErrUnexpectedEOF
	}
	if err = rules.First(err, ctx.Err()); err != nil {
		return quarry.Stat{}, &quarry.Error{Op: op, Key: key, Err: err}
	}
	fresh.stat.Size = int64(len(fresh.data))

	f.mutex.Lock()
	defer f.mutex.Unlock()
	old := f.find(key)
	if kind := f.refuse(old, options); kind != nil {
		if op == "put" && isRepeat(old, fresh, options) {
			return old.stored(), nil
		}
		return quarry.Stat{}, &quarry.Error{Op: op, Key: key, Kind: kind}
	}
	f.versions++
	fresh.stat.ETag = fmt.Sprintf("%032x-1", f.versions)
	f.objects[key] = fresh
	if fresh.stat.State == quarry.StatePending {
		f.upload(fresh)
	}
	stat := fresh.stored()
	if options.WaitForOrigin > 0 && stat.State != quarry.StateUploaded {
		return quarry.Stat{}, &quarry.Error{Op: op, Key: key, Kind: quarry.ErrStored, Stat: &stat}
	}
	return stat, nil
}

// describe checks a put, and returns its object without bytes and version.
func (f *Fake) describe(key string, size int64, o quarry.PutOptions) (*object, error) {
	metadata, err := rules.Metadata(o.Metadata)
	fresh := &object{after: append([]quarry.Stat(nil), o.After...), stat: quarry.Stat{
		Key:         key,
		Modified:    time.Now().Truncate(time.Second).UTC(),
		State:       quarry.StatePending,
		Copies:      f.options.Copies,
		ContentType: "application/octet-stream",
		Metadata:    metadata,
	}}
	if o.Upload == quarry.UploadManual || o.Upload == quarry.UploadNever {
		fresh.stat.State = quarry.State(o.Upload)
		if o.WaitForOrigin > 0 {
			err = errors.New("a wait for the origin needs the upload auto")
		}
	}
	if o.Copies != 0 {
		fresh.stat.Copies = o.Copies
	}
	if o.ContentType != "" {
		fresh.stat.ContentType = o.ContentType
	}
	if o.TTL != 0 {
		fresh.holdEnd = time.Now().Add(o.TTL)
	}
	if size < quarry.ToEnd {
		err = fmt.Errorf("found the size %d", size)
	}
	return fresh, rules.First(err, rules.NewKey(key), rules.Conditions(o.IfAbsent, o.IfETag), rules.Names(len(o.After)),
		rules.Options(o.Copies, string(o.Upload), o.TTL, o.WaitForOrigin, o.ContentType))
}

func (f *Fake) refuse(old *object, options quarry.PutOptions) error {
	switch {
	case old == nil && options.IfETag != "":
		return quarry.ErrNotFound
	case old == nil:
		return nil
	case options.IfETag != "" && options.IfETag != old.stat.ETag:
		return quarry.ErrChanged
	case options.IfAbsent || !f.options.Overwrite:
		return quarry.ErrExists
	}
	return nil
}

// isRepeat reports whether a put without further options would store what is there, and as safely.
func isRepeat(old, fresh *object, options quarry.PutOptions) bool {
	options.ContentType, options.Metadata = "", nil
	return old != nil && old.stat.State == quarry.StateUploaded && old.holdEnd.IsZero() &&
		reflect.ValueOf(options).IsZero() && bytes.Equal(old.data, fresh.data) &&
		old.stat.ContentType == fresh.stat.ContentType && reflect.DeepEqual(old.stat.Metadata, fresh.stat.Metadata)
}

// find returns an object or nil, and ends its hold if that is due.
func (f *Fake) find(key string) *object {
	found := f.objects[key]
	if found == nil || found.holdEnd.IsZero() || time.Now().Before(found.holdEnd) {
		return found
	}
	found.holdEnd = time.Time{}
	if found.stat.State == quarry.StateNever {
		delete(f.objects, key)
		return nil
	}
	if found.stat.State != quarry.StateUploaded {
		found.stat.State, found.data = quarry.StateExpired, nil
	}
	return found
}

// upload uploads an object after those that it names, and reports whether the origin has it.
func (f *Fake) upload(marker *object) bool {
	switch marker.stat.State {
	case quarry.StateUploaded:
		return true
	case quarry.StateNever, quarry.StateExpired, quarry.StateUploading:
		return false
	}
	marker.stat.State = quarry.StateUploading
	for _, named := range marker.after {
		if part := f.find(named.Key); part == nil || part.stat.ETag != named.ETag || !f.upload(part) {
			marker.stat.State, marker.stat.Detail = quarry.StateFailed, named.Key+" cannot be uploaded"
			return false
		}
	}
	marker.stat.State, marker.stat.Detail = quarry.StateUploaded, ""
	return true
}

// read returns the result of a stat.
func (o *object) read() quarry.Stat {
	stat := o.stat
	stat.Metadata, _ = rules.Metadata(stat.Metadata)
	if left := time.Until(o.holdEnd); left > 0 {
		stat.HoldLeft = left
	}
	return stat
}

// stored returns the result of a put or persist.
func (o *object) stored() quarry.Stat {
	stat := o.read()
	stat.Modified, stat.ContentType, stat.Metadata = time.Time{}, "", nil
	return stat
}

// with runs action on an existing object. The action returns the kind of its error.
func (f *Fake) with(ctx context.Context, op, key string, action func(*object) error) error {
	if err := check(ctx, op, key, rules.Key(key)); err != nil {
		return err
	}
	f.mutex.Lock()
	defer f.mutex.Unlock()
	found := f.find(key)
	if found == nil {
		return &quarry.Error{Op: op, Key: key, Kind: quarry.ErrNotFound}
	}
	switch kind := action(found); kind {
	case nil:
		return nil
	case quarry.ErrNotUploaded:
		stat := found.stored()
		return &quarry.Error{Op: op, Key: key, Kind: kind, Stat: &stat}
	default:
		return &quarry.Error{Op: op, Key: key, Kind: kind}
	}
}

// Persist implements [quarry.Objects].
func (f *Fake) Persist(ctx context.Context, key string) (stat quarry.Stat, err error) {
	err = f.with(ctx, "persist", key, func(found *object) error {
		if !f.upload(found) {
			return quarry.ErrNotUploaded
		}
		stat = found.stored()
		return nil
	})
	return stat, err
}

// Delete implements [quarry.Objects].
func (f *Fake) Delete(ctx context.Context, key string) (quarry.Deletion, error) {
	err := f.with(ctx, "delete", key, func(*object) error {
		delete(f.objects, key)
		return nil
	})
	if errors.Is(err, quarry.ErrNotFound) {
		return quarry.DeletionNotFound, nil
	} else if err != nil {
		return "", err
	}
	return quarry.DeletionDone, nil
}

// Stat implements [quarry.Objects].
func (f *Fake) Stat(ctx context.Context, key string) (stat quarry.Stat, err error) {
	err = f.with(ctx, "stat", key, func(found *object) error {
		stat = found.read()
		return nil
	})
	return stat, err
}

// Get implements [quarry.Objects].
func (f *Fake) Get(ctx context.Context, key string, options quarry.GetOptions) (reader *quarry.Reader, err error) {
	err = check(ctx, "get", key, rules.Range(options.Offset, options.Length), rules.Conditions(false, options.IfETag))
	if err != nil {
		return nil, err
	}
	err = f.with(ctx, "get", key, func(found *object) error {
		if found.stat.State == quarry.StateExpired {
			return quarry.ErrLost
		}
		if options.IfETag != "" && options.IfETag != found.stat.ETag {
			return quarry.ErrChanged
		}
		var data []byte
		if options.Offset < found.stat.Size {
			data = found.data[options.Offset:]
		}
		if 0 < options.Length && options.Length < int64(len(data)) {
			data = data[:options.Length]
		}
		reader = &quarry.Reader{ReadCloser: io.NopCloser(bytes.NewReader(data)), Stat: found.read()}
		return nil
	})
	return reader, err
}

// List implements [quarry.Objects].
func (f *Fake) List(ctx context.Context, options quarry.ListOptions) (quarry.Page, error) {
	var page quarry.Page
	if err := check(ctx, "list", options.Prefix); err != nil {
		return page, err
	}
	f.mutex.Lock()
	defer f.mutex.Unlock()
	var names []string
	seen := map[string]bool{}
	for name := range f.objects {
		if !strings.HasPrefix(name, options.Prefix) || f.find(name) == nil {
			continue
		}
		if slash := strings.Index(name[len(options.Prefix):], "/"); options.Folders && slash >= 0 {
			name = name[:len(options.Prefix)+slash+1]
		}
		if name > options.Cursor && !seen[name] {
			names, seen[name] = append(names, name), true
		}
	}
	sort.Strings(names)
	limit := options.Limit
	if limit <= 0 || limit > 1000 {
		limit = 1000
	}
	if len(names) > limit {
		names, page.Next = names[:limit], names[limit-1]
	}
	for _, name := range names {
		if found := f.objects[name]; found == nil {
			page.Folders = append(page.Folders, name)
		} else {
			stat := quarry.Stat{Key: name, Size: found.stat.Size, ETag: found.stat.ETag, Modified: found.stat.Modified}
			page.Objects = append(page.Objects, stat)
		}
	}
	return page, nil
}
