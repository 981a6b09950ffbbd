package quorumq

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

func TestAClientWaitsTenMinutesForItsCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &credentialWait{source: "file", log: slog.New(slog.DiscardHandler)}
		waits := func() bool {
			rejection := newError("UNAUTHENTICATED", "revoked")
			w.rejected("node:1", "old", rejection)
			return rejection.Retriable
		}
		if waits() {
			t.Error("the first connection waits")
		}
		w.accepted()
		for range 120 {
			if w.withhold("node:1", "old", false) != nil || !waits() {
				t.Fatal("the client does not probe and wait")
			}
			if w.withhold("node:1", "old", false) == nil || w.withhold("node:1", "new", false) != nil {
				t.Fatal("exactly the rejected credentials must be withheld")
			}
			time.Sleep(5 * time.Second)
		}
		if waits() {
			t.Error("the wait does not end")
		}
	})
}
