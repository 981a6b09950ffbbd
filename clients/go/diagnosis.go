package quorumq

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"time"
)

const (
	needsTLS           = "requires TLS. Set CAFile (QUORUMQ_CA_FILE) to the cluster's CA certificate"
	lacksTLS           = "does not use TLS. Check the port, enable TLS on the node, or set TLS (QUORUMQ_TLS) to off"
	rejectsCertificate = "requires a current client certificate that the cluster's CA has signed. " +
		"Check CertFile (QUORUMQ_CLIENT_CERT_FILE)"

	// http2Preface ends with an empty SETTINGS frame (RFC 9113, section 3.4).
	http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
)

// tlsProblems interprets the errors of crypto/tls, which gRPC passes on only as text.
var tlsProblems = []struct{ symptom, problem string }{
	{"x509: certificate signed by unknown authority", "has a certificate that is not signed by a trusted CA. " +
		"Set CAFile (QUORUMQ_CA_FILE) to the cluster's CA certificate"},
	{"x509: certificate has expired", "has a certificate outside its validity period. Renew it, or correct the clock"},
	{"x509: certificate is valid for", wrongName},
	{"x509: certificate is not valid for any names", wrongName},
	{"x509: cannot validate certificate for", wrongName},
	{"x509: ", "has a certificate that cannot be verified"},
	{"does not look like a TLS handshake", lacksTLS},
	{"remote error: tls: unknown certificate", rejectsCertificate},
	{"remote error: tls: expired certificate", rejectsCertificate},
	{"remote error: tls: bad certificate", rejectsCertificate},
	{"remote error: tls: certificate required", rejectsCertificate},
}

const wrongName = "has a certificate that is not valid for the host name. " +
	"Connect by a name that it lists, or set ServerName (QUORUMQ_SERVER_NAME) to one"

var hungUp = regexp.MustCompile(`EOF|reset by peer|broken pipe|server preface|forcibly closed`)

// A diagnosis caches the result of the extra connections that explain a closed one.
type diagnosis struct {
	mu      sync.Mutex
	problem string
	madeAt  time.Time
}

// diagnose turns gRPC's description of a failed connection into an error that names the remedy.
func (ch *channel) diagnose(ctx context.Context, failure string) *Error {
	for _, known := range tlsProblems {
		if strings.Contains(failure, known.symptom) {
			return newError("TLS_MISMATCH", "%s %s (%s)", ch.address, known.problem, failure)
		}
	}
	proxy, _ := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: ch.address}})
	if proxy != nil && !isLoopback(ch.address) {
		// The cause is omitted because it may quote the proxy's password.
		return newError("UNREACHABLE", "no connection to %s through the proxy in https_proxy; see no_proxy", ch.address)
	}
	if hungUp.MatchString(failure) {
		if problem := ch.explainHangUp(ctx); problem != "" {
			return newError("TLS_MISMATCH", "%s %s", ch.address, problem)
		}
	}
	return newError("UNREACHABLE", "no connection to %s: %s", ch.address, failure)
}

// explainHangUp blames the TLS settings only if others work and the client's own then fail again, because a node that
// is starting or stopping closes connections too.
func (ch *channel) explainHangUp(ctx context.Context) string {
	d := &ch.diagnosis
	d.mu.Lock()
	defer d.mu.Unlock()
	if time.Since(d.madeAt) < 2*time.Second {
		return d.problem
	}
	own, problem := ch.security.verifying(ch.security.tls.get(), ch.address), ""
	// This connection carries no request and no credentials, so the node's identity does not matter.
	speaksTLS := speaksHTTP2(ctx, ch.address, &tls.Config{InsecureSkipVerify: true})
	switch {
	case speaksTLS && own == nil:
		problem = needsTLS
	case speaksTLS && ch.security.options.hasCertificate():
		problem = rejectsCertificate
	case !speaksTLS && own != nil && speaksHTTP2(ctx, ch.address, nil):
		problem = lacksTLS
	}
	if problem != "" && (speaksHTTP2(ctx, ch.address, own) || ctx.Err() != nil) {
		problem = ""
	}
	d.problem, d.madeAt = problem, time.Now()
	return problem
}

// speaksHTTP2 reports whether the address answers the preface with a SETTINGS frame. A nil config means plaintext.
func speaksHTTP2(ctx context.Context, address string, config *tls.Config) bool {
	dial := new(net.Dialer).DialContext
	if config != nil {
		config = config.Clone()
		config.NextProtos = []string{"h2"}
		dial = (&tls.Dialer{Config: config}).DialContext
	}
	conn, err := dial(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var header [9]byte
	if _, err = io.WriteString(conn, http2Preface); err == nil {
		_, err = io.ReadFull(conn, header[:])
	}
	return err == nil && header[3] == 4
}
