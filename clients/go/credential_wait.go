package quorumq

import (
	"log/slog"
	"sync"
	"time"
)

const (
	// credentialWaitMax is far above the two minutes in which Kubernetes updates a mounted Secret.
	credentialWaitMax = 10 * time.Minute
	// credentialProbeInterval keeps a client well below a node's limit of one failed login per second.
	credentialProbeInterval = 5 * time.Second
	credentialRetryDelay    = time.Second
)

// A credentialWait bridges the time between the change of a password or token and that of its file or function, in
// either order. Meanwhile a rejection is retriable, and most attempts fail without reaching a node.
type credentialWait struct {
	source string // It is empty if the credentials cannot change.
	log    *slog.Logger

	mu          sync.Mutex
	wasAccepted bool
	since       time.Time       // The first rejection since a node last accepted the credentials.
	holds       map[string]hold // By address.
}

// A hold keeps rejected credentials from one node.
type hold struct {
	authorization Secret
	rejection     Error
	until         time.Time
}

// credentialSource names what the client rereads, or nothing if its credentials are fixed.
func (o *Options) credentialSource() string {
	switch {
	case o.TokenFunc != nil:
		return "TokenFunc"
	case o.User != "" || o.tokens() > 0:
		return o.TokenFile + o.PasswordFile
	}
	return o.CertFile
}

func (w *credentialWait) accepted() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.since.IsZero() {
		w.log.Info("The credentials are accepted again")
	}
	w.wasAccepted, w.since, w.holds = true, time.Time{}, nil
}

// rejected makes a node's rejection retriable if the client waits.
func (w *credentialWait) rejected(address string, authorization Secret, rejection *Error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.source == "" || !w.wasAccepted {
		return
	}
	if w.since.IsZero() {
		w.since, w.holds = time.Now(), map[string]hold{}
		w.log.Warn("The credentials were rejected. Waiting up to 10 minutes for valid ones", "source", w.source, "error", rejection)
	}
	if time.Since(w.since) < credentialWaitMax {
		rejection.Retriable, rejection.RetryAfter = true, credentialRetryDelay
		w.holds[address] = hold{authorization, *rejection, time.Now().Add(credentialProbeInterval)}
	}
}

// withhold returns the node's last rejection in place of an attempt, unless the credentials are worth trying.
// isRenewalSpent says that changed credentials have been rejected too.
func (w *credentialWait) withhold(address string, authorization Secret, isRenewalSpent bool) *Error {
	w.mu.Lock()
	defer w.mu.Unlock()
	h, ok := w.holds[address]
	if !ok || h.authorization != authorization && !isRenewalSpent {
		return nil
	}
	if time.Now().Before(h.until) {
		return new(h.rejection)
	}
	h.until = time.Now().Add(credentialProbeInterval)
	w.holds[address] = h
	return nil
}
