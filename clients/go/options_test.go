package quorumq

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func resolved(o Options, environment map[string]string) (Options, error) {
	err := o.resolve(func(name string) string { return environment[strings.TrimPrefix(name, "QUORUMQ_")] })
	return o, err
}

func TestOptionsTakePrecedenceOverTheEnvironment(t *testing.T) {
	environment := map[string]string{"SERVERS": "a:1, b:2", "CA_FILE": "ca.pem", "USER": "ann", "PASSWORD": "secret"}
	o, err := resolved(Options{}, environment)
	is(t, err, nil)
	equal(t, []any{o.Servers, o.CAFile, o.User, o.Password}, []any{[]string{"a:1", "b:2"}, "ca.pem", "ann", Secret("secret")})

	o, err = resolved(Options{Token: "t", TLS: TLSOff}, environment)
	is(t, err, nil)
	equal(t, o.CAFile+o.User+string(o.Password), "")

	_, err = resolved(Options{User: "bob"}, environment) // The password belongs to another user.
	is(t, err, ErrInvalidArgument)
}

func TestInvalidOptions(t *testing.T) {
	for _, o := range []Options{
		{Servers: []string{"http://a:1"}}, {Servers: []string{"a"}}, {Servers: []string{" "}},
		{Token: "t", TokenFile: "f"}, {Token: "t", User: "u", Password: "p"}, {Password: "p"}, {User: "a:b", Password: "p"},
		{CertFile: "c"}, {TLS: TLSOff, CAFile: "ca"}, {TLSConfig: &tls.Config{}, CAFile: "ca"},
		{Servers: []string{"remote.invalid:1"}, Token: "t"},
	} {
		_, err := resolved(o, nil)
		is(t, err, ErrInvalidArgument)
	}
	for _, o := range []ProducerOptions{{BatchBytes: 400_001}, {BatchBytes: 2, BufferBytes: 1}, {MaxInFlight: 65}, {Compression: 2}} {
		is(t, o.resolve(), ErrInvalidArgument)
	}
	for _, o := range []ConsumerOptions{{Window: -1}, {Lease: time.Millisecond}, {SessionTimeout: time.Second}, {MaxMessageBytes: 1}} {
		is(t, o.resolve(), ErrInvalidArgument)
	}
}

func TestLinger(t *testing.T) {
	for given, want := range map[time.Duration]time.Duration{0: 5 * time.Millisecond, NoLinger: 0, time.Second: time.Second} {
		o := ProducerOptions{Linger: given}
		is(t, o.resolve(), nil)
		equal(t, o.Linger, want)
	}
}

func TestSecretsAreNotPrinted(t *testing.T) {
	o := Options{Token: "hunter2", Password: "hunter2"}
	var text bytes.Buffer
	fmt.Fprintf(&text, "%v %+v %#v %q", o, &o, o, o.Token)
	slog.New(slog.NewJSONHandler(&text, nil)).Info("", "token", o.Token)
	equal(t, strings.Contains(text.String(), "hunter2"), false)
}

func TestAPasswordFileHasOneLineWithoutSurroundingSpace(t *testing.T) {
	path := filepath.Join(t.TempDir(), "password")
	is(t, os.WriteFile(path, []byte("\ufeff\n a b\u00a0\t\r\n"), 0o600), nil)
	secret, err := readSecret(path)
	is(t, err, nil)
	equal(t, secret, "a b")

	for _, text := range []string{" \n", "a\nb"} {
		is(t, os.WriteFile(path, []byte(text), 0o600), nil)
		_, err = readSecret(path)
		equal(t, err != nil, true)
	}
}

func TestASecretFileInAnotherEncodingIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "password")
	for _, text := range []string{"\xff\xfea\x00", "a\x00b\x00", "caf\xe9"} {
		is(t, os.WriteFile(path, []byte(text), 0o600), nil)
		_, err := readSecret(path)
		equal(t, fmt.Sprint(err), path+" is not UTF-8 text; save it as UTF-8")
	}
}

func TestATokenFileIsRereadAndOutlivesItsRemoval(t *testing.T) {
	path := filepath.Join(t.TempDir(), "token")
	is(t, os.WriteFile(path, []byte("\ufeffone\r\n"), 0o600), nil)
	var log bytes.Buffer
	s, err := newSecurity(Options{TokenFile: path, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	is(t, err, nil)
	equal(t, s.authorization.get(), "Bearer one")

	is(t, os.WriteFile(path, []byte("two"), 0o600), nil)
	equal(t, s.authorization.reload(), "Bearer two")

	is(t, os.Remove(path), nil)
	s.authorization.reload()
	equal(t, s.authorization.reload(), "Bearer two")
	equal(t, strings.Count(log.String(), "Keeping the previous"), 1)
}
