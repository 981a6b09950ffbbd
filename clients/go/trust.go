package quorumq

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"net"
	"slices"
)

// verifying returns the configuration for one address. It accepts a certificate without DNS names for the host in its
// common name, as OpenSSL, gRPC's C core, Java and Node.js do. A program's own TLSConfig is used as it is.
func (s *security) verifying(config *tls.Config, address string) *tls.Config {
	if config == nil || s.options.TLSConfig != nil {
		return config
	}
	host, _, _ := net.SplitHostPort(address)
	config = config.Clone()
	// This only replaces the built-in verification, which has no option for common names.
	config.InsecureSkipVerify = true
	config.VerifyConnection = func(state tls.ConnectionState) error {
		return verifyChain(state.PeerCertificates, config.RootCAs, cmp.Or(s.options.ServerName, host))
	}
	return config
}

func verifyChain(presented []*x509.Certificate, roots *x509.CertPool, host string) error {
	leaf, intermediates := *presented[0], x509.NewCertPool()
	for _, certificate := range presented[1:] {
		intermediates.AddCert(certificate)
	}
	chains, err := presented[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates})
	if err != nil {
		return err
	}
	// Verify has applied name constraints only to the alternative names.
	if len(leaf.DNSNames) == 0 && !slices.ContainsFunc(slices.Concat(chains...), constrainsNames) {
		leaf.DNSNames = []string{leaf.Subject.CommonName}
	}
	return leaf.VerifyHostname(host)
}

func constrainsNames(ca *x509.Certificate) bool {
	return len(ca.PermittedDNSDomains)+len(ca.ExcludedDNSDomains) > 0
}
