package quorumq

import (
	"regexp"
	"strings"
)

// A proxy such as nginx limits the body of a request, which for gRPC is a whole stream. It cuts a stream that exceeds
// the limit with the status 413, or with a reset once the node has replied. gRPC reports both only as text.
var http413 = regexp.MustCompile(`(?i)http.*status\D*413\b`)

// passingBytes is the size of a batch that is expected to pass any proxy.
const passingBytes = 60_000

// isCut reports whether a proxy's body limit may be what ended a stream.
func (e *Error) isCut() bool {
	return e.Reason == "CONNECTION_LOST" && (http413.MatchString(e.Message) || strings.Contains(e.Message, "RST_STREAM"))
}

func errRequestTooLarge() *Error {
	return newError("REQUEST_TOO_LARGE",
		"a proxy rejects the request as too large (HTTP 413). Raise its limit, such as nginx's client_max_body_size")
}
