package main

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"quarry"
)

// bucket is a minimal S3 client. It keeps its connection, and signs no payloads.
type bucket struct {
	config quarry.Config
	name   string
	client *http.Client
}

func newBucket(config quarry.Config, name string) bucket {
	return bucket{config, name, &http.Client{Transport: &http.Transport{DisableCompression: true}}}
}

func (b bucket) put(key string, data []byte) error {
	body, err := b.call(http.MethodPut, key, data, "")
	if err != nil {
		return err
	}
	return body.Close()
}

func (b bucket) get(key string, offset, length int64) (io.ReadCloser, error) {
	if length == 0 {
		return b.call(http.MethodGet, key, nil, "")
	}
	return b.call(http.MethodGet, key, nil, fmt.Sprintf("bytes=%d-%d", offset, offset+length-1))
}

func (b bucket) call(method, key string, data []byte, part string) (io.ReadCloser, error) {
	request, err := http.NewRequest(method, b.config.Endpoint+"/"+b.name+"/"+key, bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	if part != "" {
		request.Header.Set("Range", part)
	}
	b.sign(request)
	reply, err := b.client.Do(request)
	if err != nil {
		return nil, err
	}
	if reply.StatusCode >= 300 {
		reply.Body.Close()
		return nil, fmt.Errorf("%s %s: %s", method, key, reply.Status)
	}
	return reply.Body, nil
}

// sign adds the headers of AWS Signature Version 4.
func (b bucket) sign(request *http.Request) {
	const payload, names = "UNSIGNED-PAYLOAD", "host;x-amz-content-sha256;x-amz-date"
	now := time.Now().UTC().Format("20060102T150405Z")
	scope := now[:8] + "/us-east-1/s3/aws4_request"
	headers := fmt.Sprintf("host:%s\nx-amz-content-sha256:%s\nx-amz-date:%s\n", request.URL.Host, payload, now)
	canonical := strings.Join([]string{request.Method, request.URL.Path, "", headers, names, payload}, "\n")
	signed := fmt.Sprintf("AWS4-HMAC-SHA256\n%s\n%s\n%x", now, scope, sha256.Sum256([]byte(canonical)))

	key := []byte("AWS4" + b.config.SecretKey)
	for _, text := range append(strings.Split(scope, "/"), signed) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(text))
		key = mac.Sum(nil)
	}
	request.Header.Set("X-Amz-Content-Sha256", payload)
	request.Header.Set("X-Amz-Date", now)
	request.Header.Set("Authorization", fmt.Sprintf(
		"AWS4-HMAC-SHA256 Credential=%s/%s, SignedHeaders=%s, Signature=%x", b.config.AccessKey, scope, names, key))
}
