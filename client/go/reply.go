package quarry

import (
	"encoding/xml"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	metadataPrefix = "X-Amz-Meta-"
	errorBytesMax  = 64 << 10
)

var kindOfCode = map[string]error{
	"NoSuchBucket":              ErrNoNamespace,
	"NoSuchKey":                 ErrNotFound,
	"ObjectExists":              ErrExists,
	"BucketAlreadyExists":       ErrExists,
	"BucketAlreadyOwnedByYou":   ErrExists,
	"ObjectChanged":             ErrChanged,
	"NotUploaded":               ErrNotUploaded,
	"UploadTimeout":             ErrNotUploaded,
	"StoredNotUploaded":         ErrStored,
	"OriginRefused":             ErrOrigin,
	"DeleteRefused":             ErrOrigin,
	"BadDigest":                 ErrCorrupt,
	"XAmzContentSHA256Mismatch": ErrCorrupt,
	"Indeterminate":             ErrIndeterminate,
}

// A bare 404 may be a proxy's, and so says nothing about the object.
var kindOfStatus = map[int]error{
	http.StatusBadRequest:                  ErrInvalid,
	http.StatusForbidden:                   ErrDenied,
	http.StatusGone:                        ErrLost,
	http.StatusPreconditionFailed:          ErrChanged,
	http.StatusRequestHeaderFieldsTooLarge: ErrInvalid,
	http.StatusNotImplemented:              ErrInvalid,
	http.StatusInsufficientStorage:         ErrNoSpace,
}

// refusal reads and closes a reply that reports an error.
func (c *call) refusal(response *http.Response) *Error {
	defer response.Body.Close()
	body := struct{ Code, Message string }{response.Header.Get("X-Quarry-Error"), response.Status}
	// A head has no XML.
	text, _ := io.ReadAll(io.LimitReader(response.Body, errorBytesMax))
	_ = xml.Unmarshal(text, &body)

	failure := &Error{Op: c.op, Key: c.key, Code: body.Code, Kind: kindOfCode[body.Code], Err: errors.New(body.Message)}
	switch status := response.StatusCode; {
	case failure.Kind == ErrNotUploaded || failure.Kind == ErrStored:
		stat := storedStat(c.key, response.Header)
		failure.Stat = &stat
	case failure.Kind != nil:
	case status == http.StatusPreconditionFailed && c.header.Get("If-None-Match") != "":
		failure.Kind = ErrExists
	case kindOfStatus[status] != nil:
		failure.Kind = kindOfStatus[status]
	// Only the gateway's own 503 promises that nothing has changed.
	case status == http.StatusServiceUnavailable && body.Code != "", status > 500 && !c.changes():
		failure.Kind = ErrUnavailable
	case status >= 500 && c.changes():
		failure.Kind = ErrIndeterminate
	}
	return failure
}

// storedStat reads the headers that every reply about an object has.
func storedStat(key string, header http.Header) Stat {
	number := func(name string) int64 {
		value, _ := strconv.ParseInt(header.Get(name), 10, 64)
		return value
	}
	return Stat{
		Key:      key,
		Size:     number("X-Quarry-Length"),
		ETag:     strings.Trim(header.Get("ETag"), `"`),
		State:    State(header.Get("X-Quarry-Upload-State")),
		Detail:   header.Get("X-Quarry-Detail"),
		Copies:   int(number("X-Quarry-Copies")),
		HoldLeft: time.Duration(number("X-Quarry-Hold-Left-Ms")) * time.Millisecond,
	}
}

// readStat reads the headers of a get or head.
func readStat(key string, header http.Header) Stat {
	stat := storedStat(key, header)
	// A proxy may drop Quarry's headers, and the object must not look empty then.
	if header.Get("X-Quarry-Length") == "" {
		_, length, isRange := strings.Cut(header.Get("Content-Range"), "/")
		if !isRange {
			length = header.Get("Content-Length")
		}
		stat.Size, _ = strconv.ParseInt(length, 10, 64)
	}
	if modified, err := http.ParseTime(header.Get("Last-Modified")); err == nil {
		stat.Modified = modified.UTC()
	}
	stat.ContentType = header.Get("Content-Type")
	for name, values := range header {
		if strings.HasPrefix(name, metadataPrefix) {
			if stat.Metadata == nil {
				stat.Metadata = map[string]string{}
			}
			stat.Metadata[strings.ToLower(name[len(metadataPrefix):])] = values[0]
		}
	}
	return stat
}
