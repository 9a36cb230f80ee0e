package tests

import (
	"context"
	"crypto/md5"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
	"testing/iotest"
	"time"

	"quarry"
)

const pageBytes = 4190208

var (
	once    = quarry.NamespaceOptions{}
	mutable = quarry.NamespaceOptions{Overwrite: true}
	plain   = quarry.PutOptions{}
	manual  = quarry.PutOptions{Upload: quarry.UploadManual}
	whole   = quarry.GetOptions{}
)

func put(objects quarry.Objects, key, data string, options quarry.PutOptions) (quarry.Stat, error) {
	return objects.Put(ctx, key, strings.NewReader(data), int64(len(data)), options)
}

func get(objects quarry.Objects, key string, options quarry.GetOptions) string {
	reader := must(objects.Get(ctx, key, options))
	defer reader.Close()
	return string(must(io.ReadAll(reader)))
}

func TestAnObjectIsReadBackWholeAndInRanges(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		data, metadata := payload(pageBytes+1000), map[string]string{"Made_By": "a b"}
		options := quarry.PutOptions{Copies: 1, TTL: time.Hour, ContentType: "a/b", Metadata: metadata}
		stored := must(put(objects, "large", data, options))
		equal(t, stored.Size, int64(len(data)))
		equal(t, get(objects, "large", whole), data)
		equal(t, get(objects, "large", quarry.GetOptions{Offset: pageBytes - 2, Length: 4}), data[pageBytes-2:][:4])
		equal(t, get(objects, "large", quarry.GetOptions{Offset: pageBytes, Length: math.MaxInt64}), data[pageBytes:])
		equal(t, get(objects, "large", quarry.GetOptions{Offset: stored.Size}), "")

		stat := must(objects.Stat(ctx, "large"))
		equal(t, []any{stat.ETag, stat.Size, stat.Copies, stat.ContentType}, []any{stored.ETag, stored.Size, 1, "a/b"})
		equal(t, stat.Metadata, map[string]string{"made_by": "a b"})
		equal(t, 0 < stat.HoldLeft && stat.HoldLeft <= time.Hour && time.Since(stat.Modified) < time.Hour, true)

		must(objects.Put(ctx, "empty", nil, 0, plain))
		equal(t, get(objects, "empty", quarry.GetOptions{Length: 1}), "")
		equal(t, must(objects.Stat(ctx, "empty")).ContentType, "application/octet-stream")
	})
}

func TestOnlyANamespaceWithOverwriteReplacesObjects(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		first := must(put(objects, "key", "first", plain))
		fails(t, errorOf(put(objects, "key", "second", plain)), quarry.ErrExists)
		fails(t, errorOf(put(objects, "key", payload(1<<20), manual)), quarry.ErrExists)
		fails(t, errorOf(put(objects, "key", "first", quarry.PutOptions{IfAbsent: true})), quarry.ErrExists)
		equal(t, must(put(objects, "key", "first", plain)).ETag, first.ETag)
		must(put(objects, "manual", "first", manual))
		fails(t, errorOf(put(objects, "manual", "first", plain)), quarry.ErrExists)
	})
	each(t, mutable, func(t *testing.T, objects quarry.Objects) {
		ifFirst := quarry.PutOptions{IfETag: must(put(objects, "key", "first", plain)).ETag}
		file := must(quarry.Open(ctx, objects, "key"))
		fails(t, errorOf(put(objects, "key", "x", quarry.PutOptions{IfAbsent: true})), quarry.ErrExists)
		must(put(objects, "key", "second", ifFirst))
		fails(t, errorOf(put(objects, "key", "x", ifFirst)), quarry.ErrChanged)
		fails(t, errorOf(put(objects, "missing", "x", ifFirst)), quarry.ErrNotFound)
		fails(t, errorOf(io.ReadAll(file)), quarry.ErrChanged)
		equal(t, get(objects, "key", whole), "second")
	})
}

func TestAFailedSourceStoresNothing(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		broken := errors.New("broken")
		body := io.MultiReader(strings.NewReader("part"), iotest.ErrReader(broken))
		fails(t, errorOf(objects.Put(ctx, "key", body, 9, plain)), broken)
		late := iotest.DataErrReader(io.MultiReader(strings.NewReader("part"), iotest.ErrReader(broken)))
		fails(t, errorOf(objects.Put(ctx, "key", late, 4, plain)), broken)
		fails(t, errorOf(objects.Put(ctx, "key", strings.NewReader("part"), 9, plain)), io.ErrUnexpectedEOF)
		cancelled, cancel := context.WithCancel(ctx)
		cancel()
		fails(t, errorOf(objects.Put(cancelled, "key", strings.NewReader("part"), 4, plain)), context.Canceled)
		fails(t, errorOf(objects.Stat(ctx, "key")), quarry.ErrNotFound)

		long := strings.NewReader("part and more")
		must(objects.Put(ctx, "key", iotest.OneByteReader(long), 4, plain))
		equal(t, []any{get(objects, "key", whole), long.Len()}, []any{"part", 9})
	})
}

func TestSegmentsMayEndWithADotOrHaveABackslash(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		for _, key := range []string{"k=Acme Inc./0.parquet", `logs\today`, "notes."} {
			must(put(objects, key, key, plain))
			equal(t, get(objects, key, whole), key)
			equal(t, must(objects.List(ctx, quarry.ListOptions{Prefix: key})).Objects[0].Key, key)
			must(objects.Delete(ctx, key))
		}
	})
}

func TestInvalidArgumentsAreRefused(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		for _, key := range []string{"", "dir/", "/a", "a//b", "../a", "a\n", "\xff", strings.Repeat("a/", 256) + "a"} {
			fails(t, errorOf(put(objects, key, "", plain)), quarry.ErrInvalid)
			fails(t, errorOf(objects.Delete(ctx, key)), quarry.ErrInvalid)
		}
		for _, options := range []quarry.PutOptions{
			{Copies: 4}, {Upload: "soon"}, {TTL: -1}, {IfAbsent: true, IfETag: "a"}, {ContentType: "a\r\nb"},
			{Metadata: map[string]string{"a": " b"}}, {Metadata: map[string]string{"a:b": ""}},
			{Upload: quarry.UploadNever, WaitForOrigin: time.Second},
		} {
			fails(t, errorOf(put(objects, "key", "", options)), quarry.ErrInvalid)
		}
		if _, err := put(objects, "key", "", quarry.PutOptions{TTL: -1}); !strings.Contains(fmt.Sprint(err), "a TTL") {
			t.Errorf("the error does not name the TTL: %v", err)
		}
		fails(t, errorOf(objects.Get(ctx, "key", quarry.GetOptions{Offset: -1})), quarry.ErrInvalid)
	})
}

func TestTheSocketTakesFilesAndStreams(t *testing.T) {
	data, path := payload(pageBytes+10), filepath.Join(t.TempDir(), "file")
	must(0, os.WriteFile(path, []byte(data), 0o600))
	file := must(os.Open(path))
	defer file.Close()
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		equal(t, must(objects.PutFile(ctx, "rest", file, 3, quarry.ToEnd, manual)).State, quarry.StateManual)
		equal(t, get(objects, "rest", whole), data[3:])
		must(quarry.PutFile(ctx, objects, "window", file, 5, 7, plain))
		equal(t, get(objects, "window", whole), data[5:12])
		equal(t, must(file.Seek(0, io.SeekCurrent)), 0)
		fails(t, errorOf(objects.PutFile(ctx, "window", file, 5, 7, plain)), quarry.ErrExists)
		fails(t, errorOf(objects.PutFile(ctx, "long", file, 1, int64(len(data)), plain)), quarry.ErrInvalid)
		folder := must(os.Open("."))
		defer folder.Close()
		fails(t, errorOf(objects.PutFile(ctx, "folder", folder, 0, 0, plain)), quarry.ErrInvalid)

		equal(t, must(objects.Put(ctx, "stream", strings.NewReader(data[:99]), quarry.ToEnd, plain)).Size, 99)
		equal(t, get(objects, "stream", whole), data[:99])
		cut := io.MultiReader(strings.NewReader("part"), iotest.ErrReader(io.ErrClosedPipe))
		fails(t, errorOf(objects.Put(ctx, "cut", cut, quarry.ToEnd, plain)), io.ErrClosedPipe)
		fails(t, errorOf(objects.Stat(ctx, "cut")), quarry.ErrNotFound)
	}, "fake", "socket")
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		fails(t, errorOf(objects.PutFile(ctx, "key", file, 0, 1, plain)), quarry.ErrInvalid)
		fails(t, errorOf(objects.Put(ctx, "key", file, quarry.ToEnd, plain)), quarry.ErrInvalid)
	}, "tcp")
}

func TestPersistUploadsAMarkerAfterItsPartsAndDeleteRemovesIt(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		part := must(put(objects, "a &=+ part", "data", manual))
		must(put(objects, "done", "", quarry.PutOptions{Upload: quarry.UploadManual, After: []quarry.Stat{part}}))
		equal(t, must(objects.Stat(ctx, part.Key)).State, quarry.StateManual)
		equal(t, must(objects.Persist(ctx, "done")).State, quarry.StateUploaded)
		stat := must(objects.Stat(ctx, part.Key))
		equal(t, []any{stat.State, stat.ETag}, []any{quarry.StateUploaded, part.ETag})
		equal(t, must(put(objects, "waited", "data", quarry.PutOptions{WaitForOrigin: timeout})).State, quarry.StateUploaded)

		must(put(objects, "never", "data", quarry.PutOptions{Upload: quarry.UploadNever}))
		var failure *quarry.Error
		_, err := objects.Persist(ctx, "never")
		fails(t, err, quarry.ErrNotUploaded)
		equal(t, errors.As(err, &failure) && failure.Stat.State == quarry.StateNever, true)

		equal(t, must(objects.Delete(ctx, "never")), quarry.DeletionDone)
		equal(t, must(objects.Delete(ctx, "never")), quarry.DeletionNotFound)
		fails(t, errorOf(objects.Get(ctx, "never", whole)), quarry.ErrNotFound)
		fails(t, errorOf(objects.Persist(ctx, "never")), quarry.ErrNotFound)
	})
}

func TestAMarkerHasMoreNamesThanAHeaderHolds(t *testing.T) {
	file := must(os.Open("objects_test.go"))
	defer file.Close()
	check := func(t *testing.T, objects quarry.Objects, store func(string, quarry.PutOptions) (quarry.Stat, error)) {
		options := quarry.PutOptions{Upload: quarry.UploadManual}
		part := must(put(objects, strings.Repeat("é", 120), "data", manual))
		for len(options.After) < 400 {
			options.After = append(options.After, part)
		}
		options.After = append(options.After, must(put(objects, "last", "data", manual)))
		must(store("done", options))
		equal(t, get(objects, "done", whole), "package")
		must(objects.Persist(ctx, "done"))
		equal(t, must(objects.Stat(ctx, "last")).State, quarry.StateUploaded)
		options.After = make([]quarry.Stat, 100_001)
		fails(t, errorOf(store("long", options)), quarry.ErrInvalid)
	}
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		check(t, objects, func(key string, options quarry.PutOptions) (quarry.Stat, error) {
			return put(objects, key, "package", options)
		})
		equal(t, must(objects.Stat(ctx, "done")).ETag, fmt.Sprintf("%x", md5.Sum([]byte("package"))))
	}, "tcp")
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		check(t, objects, func(key string, options quarry.PutOptions) (quarry.Stat, error) {
			return objects.PutFile(ctx, key, file, 0, 7, options)
		})
	}, "fake", "socket")
}

func TestAnObjectExpiresAtTheEndOfItsHold(t *testing.T) {
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		must(put(objects, "key", "data", quarry.PutOptions{Upload: quarry.UploadManual, TTL: time.Second}))
		eventually(t, func() bool { return must(objects.Stat(ctx, "key")).State == quarry.StateExpired })
		fails(t, errorOf(objects.Get(ctx, "key", whole)), quarry.ErrLost)
	}, "fake", "socket")
}

func TestListingsAndTheFileSystemShowOddKeys(t *testing.T) {
	keys := []string{"a b+c%2F?#&<é>", "d/1", "d/e/2", "d0"}
	each(t, once, func(t *testing.T, objects quarry.Objects) {
		for _, key := range keys {
			must(put(objects, key, key[:2], manual))
		}
		var walked, paged []string
		must(0, quarry.Walk(ctx, objects, "", func(stat quarry.Stat) error {
			walked = append(walked, stat.Key)
			return nil
		}))
		equal(t, walked, keys)
		for options := (quarry.ListOptions{Folders: true, Limit: 1}); ; {
			page := must(objects.List(ctx, options))
			equal(t, len(page.Objects)+len(page.Folders) <= 1, true)
			paged = append(paged, page.Folders...)
			for _, stat := range page.Objects {
				paged = append(paged, stat.Key)
			}
			if options.Cursor = page.Next; page.Next == "" {
				break
			}
		}
		equal(t, paged, []string{keys[0], "d/", "d0"})
		equal(t, string(must(fs.ReadFile(quarry.FS(ctx, objects), keys[0]))), keys[0][:2])
		must(0, fstest.TestFS(must(fs.Sub(quarry.FS(ctx, objects), "d")), "1", "e/2"))
		fails(t, errorOf(quarry.FS(ctx, objects).Open("d/missing")), os.ErrNotExist)
	}, "fake", "tcp")
}

func TestAWrongKeyOrNamespaceHasItsOwnError(t *testing.T) {
	client := connect(t, "tcp")
	fails(t, errorOf(client.Objects("go-missing").Stat(ctx, "key")), quarry.ErrNoNamespace)
	must(client.CreateObjects(ctx, "go-twice", once))
	fails(t, errorOf(client.CreateObjects(ctx, "go-twice", once)), quarry.ErrExists)
	wrong := must(quarry.New(quarry.Config{Endpoint: gateway.Endpoint, AccessKey: gateway.AccessKey, SecretKey: "wrong"}))
	fails(t, errorOf(put(wrong.Objects("go-twice"), "key", "data", plain)), quarry.ErrDenied)
}

func TestTheProgramOfTheManualRunsInAModuleOfItsOwn(t *testing.T) {
	connect(t, "socket")
	page, dir := string(must(os.ReadFile("../../../docs/use/go.md"))), t.TempDir()
	block := func(language string) string {
		return regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindStringSubmatch(page)[1]
	}
	must(0, os.WriteFile(filepath.Join(dir, "main.go"), []byte(block("go")), 0o600))
	command := exec.Command("sh", "-ec", block("sh"))
	command.Dir, command.Stderr = dir, os.Stderr
	command.Env = append(os.Environ(), "QUARRY_GATEWAY_SOCKET="+gateway.Socket, "QUARRY_SOURCE="+must(filepath.Abs("../../..")))
	equal(t, string(must(command.Output())), "step-1/main.go uploaded\npackage main\n")
}

func TestARelativeSocketSurvivesAChangeOfDirectory(t *testing.T) {
	must(connect(t, "socket").CreateObjects(ctx, "go-relative", once))
	before := must(os.Getwd())
	equal(t, os.Chdir(filepath.Dir(gateway.Socket)), nil)
	client, err := quarry.New(quarry.Config{Socket: filepath.Base(gateway.Socket), RetryFor: timeout})
	equal(t, os.Chdir(before), nil)

	defer must(client, err).Close()
	fails(t, errorOf(client.Objects("go-relative").Stat(ctx, "key")), quarry.ErrNotFound)
}
