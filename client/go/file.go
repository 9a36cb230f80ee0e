package quarry

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"path"
	"strings"
	"time"
)

// File reads one version of an object. Its reads fail with ErrChanged or ErrNotFound once that version is gone.
// ReadAt may be called concurrently.
type File struct {
	ctx      context.Context
	objects  Objects
	stat     Stat
	position int64
	stream   io.ReadCloser // continues at position
	isClosed bool
}

// Open returns an object as an io.ReadSeekCloser, io.ReaderAt and fs.File. ctx governs all its reads.
func Open(ctx context.Context, objects Objects, key string) (*File, error) {
	stat, err := objects.Stat(ctx, key)
	if err != nil {
		return nil, err
	}
	return &File{ctx: ctx, objects: objects, stat: stat}, nil
}

// Size returns the bytes of the object.
func (f *File) Size() int64 { return f.stat.Size }

// Stat describes the file. The Sys of the result is a [Stat].
func (f *File) Stat() (fs.FileInfo, error) { return info{stat: f.stat}, nil }

func (f *File) get(offset, length int64) (*Reader, error) {
	if f.isClosed {
		return nil, fs.ErrClosed
	}
	if offset >= f.stat.Size {
		return nil, io.EOF
	}
	return f.objects.Get(f.ctx, f.stat.Key, GetOptions{Offset: offset, Length: length, IfETag: f.stat.ETag})
}

// Read streams from the position. After an error, the next call starts another request there.
func (f *File) Read(buffer []byte) (int, error) {
	if f.stream == nil {
		stream, err := f.get(f.position, 0)
		if err != nil {
			return 0, err
		}
		f.stream = stream
	}
	length, err := f.stream.Read(buffer)
	f.position += int64(length)
	// The rest of a corrupt object could not be verified, so that error stays.
	if err != nil && !errors.Is(err, ErrCorrupt) {
		f.drop()
	}
	return length, err
}

// ReadAt makes one request.
func (f *File) ReadAt(buffer []byte, offset int64) (int, error) {
	if len(buffer) == 0 {
		return 0, nil
	}
	stream, err := f.get(offset, int64(len(buffer)))
	if err != nil {
		return 0, err
	}
	defer stream.Close()
	length, err := io.ReadFull(stream, buffer)
	if err == io.ErrUnexpectedEOF && offset+int64(length) == f.stat.Size {
		err = io.EOF
	}
	return length, err
}

// Seek sets the position of Read.
func (f *File) Seek(offset int64, whence int) (int64, error) {
	base, ok := map[int]int64{io.SeekStart: 0, io.SeekCurrent: f.position, io.SeekEnd: f.stat.Size}[whence]
	if !ok || base+offset < 0 {
		return f.position, invalid("seek", f.stat.Key, nil)
	}
	if base+offset != f.position {
		f.drop()
		f.position = base + offset
	}
	return f.position, nil
}

// Close ends a running transfer.
func (f *File) Close() error {
	f.drop()
	f.isClosed = true
	return nil
}

func (f *File) drop() {
	if f.stream != nil {
		f.stream.Close()
		f.stream = nil
	}
}

// FS presents a namespace as a read-only file system, whose files are of type [*File]. A folder exists while it has a
// key. ctx governs all calls.
func FS(ctx context.Context, objects Objects) fs.FS { return fileSystem{ctx, objects} }

type fileSystem struct {
	ctx     context.Context
	objects Objects
}

func (s fileSystem) Open(name string) (fs.File, error) {
	file, err := s.open(name)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	return file, nil
}

func (s fileSystem) open(name string) (fs.File, error) {
	if !fs.ValidPath(name) {
		return nil, ErrInvalid
	}
	dir := &folder{system: s, name: name, next: &ListOptions{Folders: true}}
	if name != "." {
		if file, err := Open(s.ctx, s.objects, name); !errors.Is(err, ErrNotFound) {
			return file, err
		}
		dir.next.Prefix = name + "/"
	}
	if err := dir.load(1); err != nil {
		return nil, err
	}
	if len(dir.entries) == 0 && name != "." {
		return nil, ErrNotFound
	}
	return dir, nil
}

type folder struct {
	system  fileSystem
	name    string
	entries []fs.DirEntry
	next    *ListOptions // nil after the last page
}

// load lists until there are count entries, or all if count is not positive.
func (f *folder) load(count int) error {
	for f.next != nil && (count <= 0 || len(f.entries) < count) {
		page, err := f.system.objects.List(f.system.ctx, *f.next)
		if err != nil {
			return err
		}
		for _, stat := range page.Objects {
			f.entries = append(f.entries, fs.FileInfoToDirEntry(info{stat: stat}))
		}
		for _, prefix := range page.Folders {
			f.entries = append(f.entries, fs.FileInfoToDirEntry(info{Stat{Key: strings.TrimSuffix(prefix, "/")}, true}))
		}
		if f.next.Cursor = page.Next; page.Next == "" {
			f.next = nil
		}
	}
	return nil
}

func (f *folder) ReadDir(count int) ([]fs.DirEntry, error) {
	if err := f.load(count); err != nil {
		return nil, &fs.PathError{Op: "readdir", Path: f.name, Err: err}
	}
	if count > 0 && len(f.entries) == 0 {
		return nil, io.EOF
	}
	if count <= 0 || count > len(f.entries) {
		count = len(f.entries)
	}
	entries := f.entries[:count:count]
	f.entries = f.entries[count:]
	return entries, nil
}

func (f *folder) Read([]byte) (int, error) {
	return 0, &fs.PathError{Op: "read", Path: f.name, Err: ErrInvalid}
}

func (f *folder) Stat() (fs.FileInfo, error) { return info{Stat{Key: f.name}, true}, nil }
func (f *folder) Close() error               { return nil }

type info struct {
	stat     Stat
	isFolder bool
}

func (i info) Name() string       { return path.Base(i.stat.Key) }
func (i info) Size() int64        { return i.stat.Size }
func (i info) ModTime() time.Time { return i.stat.Modified }
func (i info) IsDir() bool        { return i.isFolder }
func (i info) Sys() any           { return i.stat }

func (i info) Mode() fs.FileMode {
	if i.isFolder {
		return fs.ModeDir | 0o555
	}
	return 0o444
}
