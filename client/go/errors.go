package quarry

import (
	"errors"
	"fmt"
	"io/fs"
)

// The kinds of errors, for errors.Is. The first four are those of package fs.
var (
	ErrNotFound = fs.ErrNotExist   // no such object
	ErrExists   = fs.ErrExist      // the key or namespace is taken
	ErrDenied   = fs.ErrPermission // a wrong access key, or a missing right
	ErrInvalid  = fs.ErrInvalid    // a key, size, option or file outside its limits

	ErrNoNamespace   = errors.New("no such namespace")
	ErrChanged       = errors.New("the object has another version")
	ErrNoSpace       = errors.New("the quota or the journals are full")
	ErrLost          = errors.New("the object's bytes are gone")
	ErrCorrupt       = errors.New("the bytes fail their checksum")
	ErrOrigin        = errors.New("the origin refused")
	ErrNotUploaded   = errors.New("the origin does not have the object")
	ErrStored        = errors.New("the object is stored, but the wait for its upload failed")
	ErrUnavailable   = errors.New("unavailable; nothing has changed")
	ErrIndeterminate = errors.New("the change may have taken effect")
)

// Error is a failed call. errors.Is matches its Kind and its cause, such as context.Canceled.
type Error struct {
	Op  string
	Key string
	// Kind is one of the Err variables, or nil for a failure of the caller's reader or an unknown reply.
	Kind error
	// Code is the gateway's error code, if it replied.
	Code string
	// Stat describes the object after ErrNotUploaded and ErrStored.
	Stat *Stat
	// Err is the cause.
	Err error
}

func (e *Error) Error() string {
	text := fmt.Sprintf("quarry: %s %q", e.Op, e.Key)
	if e.Code != "" {
		text += ": " + e.Code
	} else if e.Kind != nil {
		text += ": " + e.Kind.Error()
	}
	if e.Err != nil {
		text += ": " + e.Err.Error()
	}
	return text
}

// Is reports whether target is the kind of the error.
func (e *Error) Is(target error) bool { return e.Kind != nil && target == e.Kind }

func (e *Error) Unwrap() error { return e.Err }

func invalid(op, key string, cause error) *Error {
	return &Error{Op: op, Key: key, Kind: ErrInvalid, Err: cause}
}
