// Package sigv4 signs S3 requests with AWS Signature Version 4.
package sigv4

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/http"
	"net/url"
	"sort"
	"strings"
	"time"
)

// EmptyPayload is the SHA-256 of no bytes.
const EmptyPayload = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"

// Escape encodes all but the unreserved characters.
func Escape(text string) string { return strings.ReplaceAll(url.QueryEscape(text), "+", "%20") }

// Path returns the canonical form of a path.
func Path(path string) string { return strings.ReplaceAll(Escape(path), "%2F", "/") }

// Query returns the canonical form of a query with one value per name.
func Query(query url.Values) string { return strings.ReplaceAll(query.Encode(), "+", "%20") }

// Sign signs the request with all its headers. Its URL must have the forms of Path and Query.
func Sign(request *http.Request, accessKey, secretKey, payload string, now time.Time) {
	stamp := now.UTC().Format("20060102T150405Z")
	request.Header.Set("X-Amz-Date", stamp)
	request.Header.Set("X-Amz-Content-Sha256", payload)

	values, names := map[string]string{"host": request.URL.Host}, []string{"host"}
	for name, list := range request.Header {
		name = strings.ToLower(name)
		values[name] = strings.Join(strings.Fields(strings.Join(list, ",")), " ")
		names = append(names, name)
	}
	sort.Strings(names)
	lines := []string{request.Method, request.URL.EscapedPath(), request.URL.RawQuery}
	for _, name := range names {
		lines = append(lines, name+":"+values[name])
	}
	signed := strings.Join(names, ";")
	digest := sha256.Sum256([]byte(strings.Join(append(lines, "", signed, payload), "\n")))

	// The gateway accepts any region.
	scope := stamp[:8] + "/us-east-1/s3/aws4_request"
	text := strings.Join([]string{"AWS4-HMAC-SHA256", stamp, scope, hex.EncodeToString(digest[:])}, "\n")
	key := []byte("AWS4" + secretKey)
	for _, part := range append(strings.Split(scope, "/"), text) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(part))
		key = mac.Sum(nil)
	}
	format := "AWS4-HMAC-SHA256 Credential=%s/%s, SignedHeaders=%s, Signature=%x"
	request.Header.Set("Authorization", fmt.Sprintf(format, accessKey, scope, signed, key))
}
