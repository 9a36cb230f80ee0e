// Package quarry stores and reads the objects of a Quarry cluster through its gateway.
//
// A [Client] opens namespaces. Code that takes the interface [Objects] also runs on the in-memory fake of package
// quarrytest. All methods may be called concurrently, except those of a [Reader] and a [File].
package quarry

import (
	"context"
	"io"
	"os"
	"time"
)

// Objects is a namespace of objects. Its errors are of type [*Error].
type Objects interface {
	// Put stores the next size bytes of body. The object appears whole or not at all.
	// Over the Unix socket, size may be ToEnd. Put retries only if body is an io.Seeker, or is still unread.
	Put(ctx context.Context, key string, body io.Reader, size int64, options PutOptions) (Stat, error)

	// PutFile is Put for size bytes, or ToEnd, of a regular file or memfd. It hands the descriptor to the gateway, so
	// it needs the Unix socket. The file must not change during the call, and keeps its position.
	PutFile(ctx context.Context, key string, file *os.File, offset, size int64, options PutOptions) (Stat, error)

	// Persist starts an upload that waits or has failed, and returns once the origin has the object.
	// It waits at most an hour. The upload continues after that, and after the end of ctx.
	Persist(ctx context.Context, key string) (Stat, error)

	// Delete removes an object from the cluster and from the origin. A missing key is no error.
	Delete(ctx context.Context, key string) (Deletion, error)

	// Get reads one version of an object. The caller closes the result, which ctx also governs.
	Get(ctx context.Context, key string, options GetOptions) (*Reader, error)

	// Stat returns an object's metadata.
	Stat(ctx context.Context, key string) (Stat, error)

	// List returns one page of keys in byte order. Walk visits all pages.
	List(ctx context.Context, options ListOptions) (Page, error)
}

// ToEnd is the size of a put that takes all remaining bytes.
const ToEnd = -1

// Upload says when an object goes to the origin.
type Upload string

const (
	UploadAuto   Upload = "auto"   // at once
	UploadManual Upload = "manual" // after Persist
	UploadNever  Upload = "never"
)

// PutOptions are the options of a put. Zero values mean the defaults of the namespace.
type PutOptions struct {
	Copies      int // 1 to 3
	Upload      Upload
	ContentType string
	// Metadata has names and values in ASCII. Names are folded to lower case.
	Metadata map[string]string
	// WaitForOrigin makes the put wait up to this long for the upload. A failed wait is ErrStored.
	WaitForOrigin time.Duration
	// IfAbsent refuses an existing key, also in a namespace with overwrite.
	IfAbsent bool
	// IfETag replaces only the version with this ETag.
	IfETag string
	// After makes the object a marker, which the origin gets after these objects: at most 100,000. Only Key and ETag
	// are used.
	After []Stat
	// TTL frees the object's pages after this time. It waits only for an upload that is due.
	TTL time.Duration
}

// PutFile calls objects.PutFile.
func PutFile(
	ctx context.Context, objects Objects, key string, file *os.File, offset, size int64, options PutOptions,
) (Stat, error) {
	return objects.PutFile(ctx, key, file, offset, size, options)
}

// State says how far the upload of an object is. It is empty if only the origin knows the object.
type State string

const (
	StateManual    State = "manual"
	StatePending   State = "pending"
	StateUploading State = "uploading"
	StateUploaded  State = "uploaded"
	StateFailed    State = "failed"
	StateConflict  State = "conflict" // the origin has another object of this name
	StateNever     State = "never"
	StateExpired   State = "expired" // the TTL ended before an upload, and the bytes are gone
)

// Stat is the metadata of an object.
type Stat struct {
	Key  string
	Size int64
	// ETag is the MD5 after a Put over TCP, and otherwise names the version. It stays the same across the upload.
	ETag string
	// Modified is the time of the put, in whole seconds. Only Stat, Get and List set it.
	Modified time.Time

	// A listing lacks the following fields.

	State State
	// Detail is the last error of the upload.
	Detail string
	Copies int
	// HoldLeft is the rest of the TTL, or zero.
	HoldLeft time.Duration
	// Only Stat and Get set ContentType and Metadata.
	ContentType string
	Metadata    map[string]string
}

// Deletion is the result of a delete.
type Deletion string

const (
	DeletionDone     Deletion = "done"
	DeletionPending  Deletion = "pending" // gone from the cluster, which is still removing it from the origin
	DeletionNotFound Deletion = "not-found"
)

// GetOptions select a range, which is cut at the end of the object.
type GetOptions struct {
	Offset int64
	// Length is the number of bytes. Zero means all that follow.
	Length int64
	// IfETag fails the get with ErrChanged if the object has another version.
	IfETag string
}

// Reader streams the result of a get. A broken transfer ends with an error other than io.EOF.
type Reader struct {
	io.ReadCloser
	// Stat describes the whole object.
	Stat Stat
}

// ListOptions select a page.
type ListOptions struct {
	Prefix string
	// Folders stops at the next slash after Prefix, and returns the keys below it as one folder.
	Folders bool
	// Cursor is the Next of the previous page.
	Cursor string
	// Limit is the most objects and folders in the page. Zero and larger values mean 1,000.
	Limit int
}

// Page is a part of a listing. A short page is not necessarily the last.
type Page struct {
	Objects []Stat
	// Folders are starts of keys, including their last slash.
	Folders []string
	// Next is empty on the last page.
	Next string
}

// Walk calls visit for each object whose key starts with prefix, until it returns an error.
func Walk(ctx context.Context, objects Objects, prefix string, visit func(Stat) error) error {
	for options := (ListOptions{Prefix: prefix}); ; {
		page, err := objects.List(ctx, options)
		if err != nil {
			return err
		}
		for _, stat := range page.Objects {
			if err := visit(stat); err != nil {
				return err
			}
		}
		if options.Cursor = page.Next; page.Next == "" {
			return nil
		}
	}
}
