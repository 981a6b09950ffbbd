package quorumq

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"
)

// security supplies the connections of a client with current certificates and credentials.
type security struct {
	options       Options
	tls           *reloader[*tls.Config] // Its value is nil without TLS.
	authorization *reloader[Secret]      // Its value is empty without a token or password.
	renewals      atomic.Int32           // Counts the changed credentials tried since a node last accepted some.
	wait          credentialWait
}

func newSecurity(o Options) (*security, error) {
	// The files must still be found after a change of directory.
	for _, path := range []*string{&o.CAFile, &o.CertFile, &o.KeyFile, &o.TokenFile, &o.PasswordFile} {
		if absolute, err := filepath.Abs(*path); err == nil && *path != "" {
			*path = absolute
		}
	}
	if err := errors.Join(readIfPipe(&o.TokenFile, &o.Token), readIfPipe(&o.PasswordFile, &o.Password)); err != nil {
		return nil, invalid("%w", err)
	}
	s := &security{options: o, wait: credentialWait{source: o.credentialSource(), log: o.Logger}}
	s.tls = &reloader[*tls.Config]{what: "certificates", load: o.loadTLS, log: o.Logger}
	s.authorization = &reloader[Secret]{what: "credentials", load: o.loadAuthorization, log: o.Logger}
	if o.TokenFunc == nil {
		s.authorization.maxAge = time.Second
	}
	if err := errors.Join(s.tls.init(), s.authorization.init()); err != nil {
		return nil, invalid("%w", err)
	}
	return s, nil
}

func (o *Options) loadTLS() (*tls.Config, error) {
	if o.TLSConfig != nil || !o.usesTLS() {
		return o.TLSConfig, nil
	}
	config := &tls.Config{ServerName: o.ServerName}
	if o.CAFile != "" {
		pem, err := readText(o.CAFile)
		if err != nil {
			return nil, fmt.Errorf("CAFile: %w", err)
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM([]byte(pem)) {
			return nil, fmt.Errorf("CAFile %s contains no certificate", o.CAFile)
		}
	}
	if o.CertFile != "" {
		pair, err := loadKeyPair(o.CertFile, o.KeyFile)
		if err != nil {
			return nil, fmt.Errorf("CertFile %s and KeyFile %s: %w", o.CertFile, o.KeyFile, err)
		}
		config.Certificates = []tls.Certificate{pair}
		// By default, a certificate of a CA that the node does not list is withheld, which would hide the mistake.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	}
	return config, nil
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	certificate, certErr := readText(certFile)
	key, keyErr := readText(keyFile)
	if err := errors.Join(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair([]byte(certificate), []byte(key))
}

func (o *Options) loadAuthorization() (Secret, error) {
	secret, err := o.loadSecret()
	switch {
	case err != nil || o.User == "" && o.tokens() == 0:
		return "", err
	case o.User != "":
		return Secret("Basic " + base64.StdEncoding.EncodeToString([]byte(o.User+":"+string(secret)))), nil
	}
	token := strings.TrimSpace(string(secret))
	if token == "" || len(token) > 15_000 || strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
		return "", errors.New("a token has 1 to 15,000 printable ASCII characters and no spaces")
	}
	return Secret("Bearer " + token), nil
}

func (o *Options) loadSecret() (Secret, error) {
	if o.TokenFunc != nil {
		return o.TokenFunc()
	}
	// Validation has left at most one of each pair.
	if path := o.TokenFile + o.PasswordFile; path != "" {
		return readSecret(path)
	}
	return o.Token + o.Password, nil
}

// readIfPipe replaces a file that can be read only once, as with the shell's <(command), by its contents.
func readIfPipe(path *string, secret *Secret) (err error) {
	if info, statErr := os.Stat(*path); statErr == nil && !info.Mode().IsRegular() {
		*secret, err = readSecret(*path)
		*path = ""
	}
	return err
}

// readSecret returns the one line of a file without the white space around it.
func readSecret(path string) (Secret, error) {
	text, err := readText(path)
	text = strings.TrimSpace(text)
	switch {
	case err != nil:
		return "", err
	case !utf8.ValidString(text):
		return "", notUTF8(path)
	case text == "":
		return "", fmt.Errorf("%s is empty", path)
	case strings.ContainsAny(text, "\r\n"):
		return "", fmt.Errorf("%s must have only one line", path)
	}
	return Secret(text), nil
}

// readText drops a byte order mark. It allows invalid UTF-8, which a comment in a PEM file may have.
func readText(path string) (string, error) {
	data, err := os.ReadFile(path)
	if bytes.IndexByte(data, 0) >= 0 { // as in UTF-16
		return "", notUTF8(path)
	}
	return strings.TrimPrefix(string(data), "\ufeff"), err
}

func notUTF8(path string) error {
	return fmt.Errorf("%s is not UTF-8 text; save it as UTF-8", path)
}

// clientCertificate returns the certificate that a configuration presents, for comparison.
func clientCertificate(config *tls.Config) string {
	if config == nil || len(config.Certificates) == 0 || len(config.Certificates[0].Certificate) == 0 {
		return ""
	}
	return string(config.Certificates[0].Certificate[0])
}

// A reloader keeps the last good value of something that is loaded from files, because a file can be missing or
// incomplete while it is being replaced.
type reloader[T any] struct {
	what   string
	load   func() (T, error)
	maxAge time.Duration
	log    *slog.Logger

	mu       sync.Mutex
	value    T
	loadedAt time.Time
	problem  string // The last failure, which is logged only once.
}

func (r *reloader[T]) init() (err error) {
	r.value, err = r.load()
	r.loadedAt = time.Now()
	return err
}

func (r *reloader[T]) get() T { return r.newerThan(r.maxAge) }

func (r *reloader[T]) reload() T { return r.newerThan(0) }

func (r *reloader[T]) newerThan(age time.Duration) T {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.loadedAt) < age {
		return r.value
	}
	r.loadedAt = time.Now()
	if value, err := r.load(); err == nil {
		r.value, r.problem = value, ""
	} else if r.problem != err.Error() {
		r.problem = err.Error()
		r.log.Warn("Keeping the previous "+r.what, "error", err)
	}
	return r.value
}
