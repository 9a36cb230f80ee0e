package sigv4

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"net/http"
)

const chunkBytes = 256 << 10

// AddChecksum encodes a body of known length as aws-chunked, with its CRC-32C in the trailer. It returns the payload
// name for Sign.
func AddChecksum(request *http.Request) string {
	size := request.ContentLength
	request.Header.Set("Content-Encoding", "aws-chunked")
	request.Header.Set("X-Amz-Decoded-Content-Length", fmt.Sprint(size))
	request.Header.Set("X-Amz-Trailer", "x-amz-checksum-crc32c")
	body := &chunks{source: request.Body, left: size, sum: crc32.New(crc32.MakeTable(crc32.Castagnoli))}
	request.Body = io.NopCloser(body)
	request.ContentLength = size/chunkBytes*framed(chunkBytes) + framed(size%chunkBytes) + int64(len(body.trailer()))
	return "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
}

func framed(size int64) int64 {
	if size == 0 {
		return 0
	}
	return size + int64(len(fmt.Sprintf("%x\r\n\r\n", size)))
}

type chunks struct {
	source      io.Reader
	sum         hash.Hash32
	left        int64        // bytes of the source
	leftInChunk int64        // bytes of the source that follow framing
	framing     bytes.Buffer // precedes the next byte of the source
}

func (c *chunks) trailer() string {
	return "0\r\nx-amz-checksum-crc32c:" + base64.StdEncoding.EncodeToString(c.sum.Sum(nil)) + "\r\n\r\n"
}

func (c *chunks) Read(buffer []byte) (int, error) {
	if c.leftInChunk == 0 && c.left > 0 {
		if c.leftInChunk = c.left; c.left > chunkBytes {
			c.leftInChunk = chunkBytes
		}
		fmt.Fprintf(&c.framing, "%x\r\n", c.leftInChunk)
	}
	if c.framing.Len() > 0 || c.left == 0 {
		return c.framing.Read(buffer)
	}
	length, err := io.LimitReader(c.source, c.leftInChunk).Read(buffer)
	c.sum.Write(buffer[:length])
	c.left -= int64(length)
	c.leftInChunk -= int64(length)
	if c.leftInChunk == 0 {
		c.framing.WriteString("\r\n")
	}
	if c.left == 0 {
		c.framing.WriteString(c.trailer())
		return length, nil
	}
	return length, err
}
