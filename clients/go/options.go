package quorumq

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
)

const defaultServers = "127.0.0.1:9400,127.0.0.1:9401,127.0.0.1:9402"

// Options configure a [Client]. An option that is not set is taken from the environment variable that its comment
// names, unless that would contradict the options that are set or change the identity that they select.
type Options struct {
	// Servers lists the host:port addresses of one or more nodes (QUORUMQ_SERVERS, separated by commas). The default
	// is the addresses of "quorumq dev".
	Servers []string
	// Logger receives the library's warnings. The default is [slog.Default].
	Logger *slog.Logger
	// Codec converts the values of [Message.Body], [Client.Decode] and handlers. The default is [JSONCodec].
	Codec Codec
	// Telemetry observes the records; see [quorumq.io/client/otelquorumq]. The default is none.
	Telemetry Telemetry
	// Environment, unless it is nil, is used instead of the environment variables of the process.
	Environment map[string]string

	// TLS turns TLS on or off (QUORUMQ_TLS). By default, any of the five options below turns it on.
	TLS TLSMode
	// CAFile is a PEM file with the CAs to trust instead of the system's (QUORUMQ_CA_FILE).
	CAFile string
	// ServerName is the name to expect in every node's certificate instead of its host (QUORUMQ_SERVER_NAME).
	ServerName string
	// CertFile is a PEM file with a client certificate (QUORUMQ_CLIENT_CERT_FILE).
	CertFile string
	// KeyFile is a PEM file with the unencrypted key of CertFile (QUORUMQ_CLIENT_KEY_FILE).
	KeyFile string
	// TLSConfig is an alternative to the four options above.
	TLSConfig *tls.Config

	// Token is an API token, the root token or a JWT (QUORUMQ_TOKEN).
	Token Secret
	// TokenFile is a file with the token, which is reread at most once a second (QUORUMQ_TOKEN_FILE).
	TokenFile string
	// TokenFunc returns the token. It is called before every call and stream, so it should cache its result.
	TokenFunc func() (Secret, error)
	// User is a user name, which needs a password (QUORUMQ_USER).
	User string
	// Password is the password of User (QUORUMQ_PASSWORD).
	Password Secret
	// PasswordFile is a file with the password, which is reread like TokenFile (QUORUMQ_PASSWORD_FILE).
	PasswordFile string
}

// A TLSMode decides whether connections use TLS.
type TLSMode int

const (
	// TLSAuto uses TLS if a TLS option is set. Without TLS, credentials are sent only to loopback addresses.
	TLSAuto TLSMode = iota
	// TLSOn always uses TLS, by default with the system's CAs.
	TLSOn
	// TLSOff never uses TLS, and allows credentials in plaintext.
	TLSOff
)

// A Secret is a token or password. It hides its value when it is printed, logged or marshalled.
type Secret string

// Format implements [fmt.Formatter] and writes a placeholder.
func (Secret) Format(f fmt.State, _ rune) { io.WriteString(f, "[redacted]") }

// MarshalText implements [encoding.TextMarshaler] and returns a placeholder.
func (s Secret) MarshalText() ([]byte, error) { return fmt.Append(nil, s), nil }

func (o *Options) getenv(name string) string {
	if o.Environment != nil {
		return o.Environment[name]
	}
	return os.Getenv(name)
}

// resolve fills in the environment and the defaults, and validates the result.
func (o *Options) resolve(getenv func(string) string) error {
	o.Logger = cmp.Or(o.Logger, slog.Default())
	if o.Codec == nil {
		o.Codec = JSONCodec{}
	}
	if err := o.resolveServers(getenv); err != nil {
		return err
	}
	o.resolveCredentials(getenv)
	if err := o.resolveTLS(getenv); err != nil {
		return err
	}
	return o.validate()
}

func (o *Options) resolveServers(getenv func(string) string) error {
	given := o.Servers
	if len(given) == 0 {
		given = strings.Split(cmp.Or(strings.TrimSpace(getenv("QUORUMQ_SERVERS")), defaultServers), ",")
	}
	o.Servers = nil
	for _, server := range given {
		if server = strings.TrimSpace(server); server == "" {
			continue
		}
		host, port, _ := net.SplitHostPort(server)
		if _, err := strconv.ParseUint(port, 10, 16); err != nil || host == "" || strings.Contains(host, "/") {
			return invalid("the server %q is not host:port, as in 127.0.0.1:9400 or [::1]:9400", server)
		}
		o.Servers = append(o.Servers, server)
	}
	if len(o.Servers) == 0 {
		return invalid("Servers (QUORUMQ_SERVERS) needs at least one host:port")
	}
	return nil
}

func (o *Options) resolveCredentials(getenv func(string) string) {
	hasPassword := o.Password != "" || o.PasswordFile != ""
	if o.User == "" && !hasPassword {
		// Nodes prefer a token or password to a certificate, so these would replace its identity.
		if o.tokens() > 0 || o.hasCertificate() {
			return
		}
		o.Token, o.TokenFile = Secret(getenv("QUORUMQ_TOKEN")), getenv("QUORUMQ_TOKEN_FILE")
	}
	user := getenv("QUORUMQ_USER")
	o.User = cmp.Or(o.User, user)
	if !hasPassword && (user == "" || user == o.User) {
		o.Password, o.PasswordFile = Secret(getenv("QUORUMQ_PASSWORD")), getenv("QUORUMQ_PASSWORD_FILE")
	}
}

func (o *Options) resolveTLS(getenv func(string) string) error {
	if o.TLS == TLSOff || o.TLSConfig != nil {
		return nil
	}
	if !o.usesTLS() {
		switch strings.ToLower(strings.TrimSpace(getenv("QUORUMQ_TLS"))) {
		case "":
		case "1", "true", "yes", "on":
			o.TLS = TLSOn
		case "0", "false", "no", "off":
			o.TLS = TLSOff
		default:
			return invalid("QUORUMQ_TLS must be true or false")
		}
	}
	o.CAFile = cmp.Or(o.CAFile, getenv("QUORUMQ_CA_FILE"))
	o.ServerName = cmp.Or(o.ServerName, getenv("QUORUMQ_SERVER_NAME"))
	certFile := getenv("QUORUMQ_CLIENT_CERT_FILE")
	if o.CertFile == "" || certFile == "" { // The key of another certificate is of no use.
		o.KeyFile = cmp.Or(o.KeyFile, getenv("QUORUMQ_CLIENT_KEY_FILE"))
	}
	o.CertFile = cmp.Or(o.CertFile, certFile)
	return nil
}

func (o *Options) validate() error {
	passwords := count(o.Password != "", o.PasswordFile != "")
	switch {
	case o.tokens()+count(o.User != "") > 1:
		return invalid("set only one of Token, TokenFile, TokenFunc and User, in the options or the environment")
	case passwords != count(o.User != ""):
		return invalid("User (QUORUMQ_USER) goes with exactly one of Password and PasswordFile")
	case strings.Contains(o.User, ":"):
		return invalid("User (QUORUMQ_USER) must not contain a colon")
	case (o.CertFile == "") != (o.KeyFile == ""):
		return invalid("CertFile (QUORUMQ_CLIENT_CERT_FILE) and KeyFile (QUORUMQ_CLIENT_KEY_FILE) go together")
	case o.TLS == TLSOff && o.usesTLS():
		return invalid("a TLS option is set, but TLS (QUORUMQ_TLS) is off")
	case o.TLSConfig != nil && o.CAFile+o.ServerName+o.CertFile != "":
		return invalid("TLSConfig excludes CAFile, ServerName, CertFile and KeyFile")
	}
	for _, server := range o.Servers {
		if problem := o.exposure(server); problem != "" {
			return invalid("%s", problem)
		}
	}
	return nil
}

// exposure returns why the credentials must not be sent to an address, or "" if they may.
func (o *Options) exposure(address string) string {
	if o.tokens() == 0 && o.User == "" || o.usesTLS() || o.TLS == TLSOff || isLoopback(address) {
		return ""
	}
	return "refusing to send credentials to " + address +
		" without TLS. Set CAFile (QUORUMQ_CA_FILE), or set TLS (QUORUMQ_TLS) to on or off"
}

func (o *Options) usesTLS() bool {
	return o.TLS == TLSOn || o.TLSConfig != nil || o.CAFile+o.ServerName+o.CertFile+o.KeyFile != ""
}

func (o *Options) hasCertificate() bool {
	config := o.TLSConfig
	return o.CertFile != "" || config != nil && (len(config.Certificates) > 0 || config.GetClientCertificate != nil)
}

func (o *Options) tokens() int { return count(o.Token != "", o.TokenFile != "", o.TokenFunc != nil) }

func count(conditions ...bool) (n int) {
	for _, condition := range conditions {
		if condition {
			n++
		}
	}
	return n
}

func isLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	if ip, err := netip.ParseAddr(host); err == nil {
		return ip.Unmap().IsLoopback() || ip.IsUnspecified()
	}
	host = strings.ToLower(strings.TrimSuffix(host, "."))
	return host == "localhost" || strings.HasSuffix(host, ".localhost")
}
