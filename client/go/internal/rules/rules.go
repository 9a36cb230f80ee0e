// Package rules has the checks that the client and the fake share. HTTP would change some invalid arguments into valid
// ones with another meaning, so the client cannot leave them to the gateway.
package rules

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Key checks the key of a read.
func Key(key string) error {
	if key == "." || !fs.ValidPath(key) {
		return errors.New(`a key is a relative path in UTF-8, without empty segments, "." and ".."`)
	}
	if len(key) > 512 || strings.IndexFunc(key, unicode.IsControl) >= 0 {
		return errors.New("a key has at most 512 bytes, and no control character")
	}
	return nil
}

// NewKey checks the key of a put. Only the gateway knows whether the namespace's origin can hold the name.
func NewKey(key string) error {
	if first, _, _ := strings.Cut(key, "/"); first == ".quarry" {
		return errors.New("the folder .quarry is reserved")
	}
	return Key(key)
}

// Options checks the scalar options of a put.
func Options(copies int, upload string, ttl, wait time.Duration, contentType string) error {
	const day = 24 * time.Hour
	switch {
	case copies < 0 || copies > 3:
		return fmt.Errorf("copies must be 1 to 3, found %d", copies)
	case upload != "" && upload != "auto" && upload != "manual" && upload != "never":
		return fmt.Errorf("upload must be auto, manual or never, found %q", upload)
	case ttl < 0 || ttl > 30*day:
		return fmt.Errorf("a TTL lasts up to 30 days, found %v", ttl)
	case wait < 0 || wait > day:
		return fmt.Errorf("a wait for the origin lasts up to a day, found %v", wait)
	case len(contentType) > 256 || !isHeaderValue(contentType):
		return errors.New("a content type has at most 256 printable ASCII characters")
	}
	return nil
}

// Conditions checks the conditions of a call.
func Conditions(ifAbsent bool, etag string) error {
	if ifAbsent && etag != "" {
		return errors.New("IfAbsent and IfETag exclude each other")
	}
	if !isHeaderValue(etag) || strings.Contains(etag, `"`) {
		return fmt.Errorf("an ETag is printable ASCII without quotes, found %q", etag)
	}
	return nil
}

// Names checks the number of objects that a marker names.
func Names(count int) error {
	if count > 100_000 {
		return fmt.Errorf("a marker names at most 100,000 objects, found %d", count)
	}
	return nil
}

// Range checks the range of a get.
func Range(offset, length int64) error {
	if offset < 0 || length < 0 {
		return fmt.Errorf("a range is not negative, found offset %d and length %d", offset, length)
	}
	return nil
}

// Metadata checks the user's pairs, and returns a copy with names in lower case, or nil for none.
func Metadata(pairs map[string]string) (map[string]string, error) {
	if len(pairs) == 0 {
		return nil, nil
	}
	folded, size := map[string]string{}, 0
	for given, value := range pairs {
		name := strings.ToLower(given)
		if name == "" || !isHeaderValue(given) || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-_.") != "" {
			return nil, fmt.Errorf("a metadata name has ASCII letters, digits, '-', '_' and '.', found %q", given)
		}
		if _, isTaken := folded[name]; isTaken || strings.HasPrefix(name, "quarry") {
			return nil, fmt.Errorf("the metadata name %q is reserved or given twice", name)
		}
		if !isHeaderValue(value) || strings.Contains(value, "  ") {
			return nil, fmt.Errorf("the metadata value of %q must be printable ASCII without outer or double spaces", name)
		}
		folded[name] = value
		size += len(name) + len(value)
	}
	if len(folded) > 48 || size > 1960 {
		return nil, errors.New("metadata are limited to 48 names, and 1960 bytes in names and values")
	}
	return folded, nil
}

// Window checks a part of a file and returns its size. A size of -1 reaches to the end.
func Window(file *os.File, offset, size int64) (int64, error) {
	info, err := file.Stat()
	if err != nil {
		return 0, err
	}
	if !info.Mode().IsRegular() {
		return 0, errors.New("PutFile needs a regular file or memfd: use Put for a stream")
	}
	if offset < 0 || offset > info.Size() || size < -1 || size > info.Size()-offset {
		return 0, fmt.Errorf("the file has %d bytes, found offset %d and size %d", info.Size(), offset, size)
	}
	if size == -1 {
		return info.Size() - offset, nil
	}
	return size, nil
}

// First returns the first error that is not nil.
func First(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

func isHeaderValue(text string) bool {
	isUnprintable := func(letter rune) bool { return letter < ' ' || letter >= utf8.RuneSelf-1 }
	return strings.IndexFunc(text, isUnprintable) < 0 && strings.TrimSpace(text) == text
}
