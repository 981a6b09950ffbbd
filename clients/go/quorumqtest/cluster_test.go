package quorumqtest

import (
	"strings"
	"testing"
)

func TestAMissingCommandIsExplained(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	if _, err := Start(t.Context(), nil); err == nil || !strings.Contains(err.Error(), "pip install") {
		t.Errorf("got %v, want instructions", err)
	}
}
