package quorumq

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "quorumq.io/client/quorumqv1"
)

// ErrInvalidArgument is wrapped by the errors for options and arguments that the library rejects without asking a
// node. Such an error is not an [*Error].
var ErrInvalidArgument = errors.New("quorumq: invalid argument")

// A Class groups the reasons that a program handles alike. Each class is a sentinel for [errors.Is].
type Class string

// These are the classes of an [*Error].
const (
	ErrUnavailable        Class = "Unavailable"        // No node or leader could take the request.
	ErrResourceExhausted  Class = "ResourceExhausted"  // A quota, a window or the producer's buffer is full.
	ErrOutcomeUnknown     Class = "OutcomeUnknown"     // The request may have taken effect.
	ErrDeliveryTimeout    Class = "DeliveryTimeout"    // A record was not acknowledged in time.
	ErrClosed             Class = "Closed"             // The client, producer, reader or consumer has ended.
	ErrProducerFailed     Class = "ProducerFailed"     // The producer's identity no longer works.
	ErrSessionLost        Class = "SessionLost"        // The consumer's session or assignment has ended.
	ErrLeaseLost          Class = "LeaseLost"          // The consumer no longer held the record.
	ErrTransactionAborted Class = "TransactionAborted" // Nothing of the transaction takes effect.
	ErrFailedPrecondition Class = "FailedPrecondition" // The state of the cluster forbids the request.
	ErrAlreadyExists      Class = "AlreadyExists"      // The name is taken, with other settings.
	ErrNotFound           Class = "NotFound"           // The topic, partition or subscription does not exist.
	ErrOffsetOutOfRange   Class = "OffsetOutOfRange"   // The offset is outside the partition.
	ErrInvalidRequest     Class = "InvalidRequest"     // The request is malformed or too large.
	ErrFeatureNotEnabled  Class = "FeatureNotEnabled"  // The cluster, topic or subscription lacks a feature.
	ErrUnauthenticated    Class = "Unauthenticated"    // The credentials are missing, wrong or expired.
	ErrPermissionDenied   Class = "PermissionDenied"   // The caller lacks a right.
	ErrCorrupt            Class = "Corrupt"            // Stored bytes are damaged.
	ErrInternal           Class = "Internal"           // A node has a bug.
	ErrHandlerFailed      Class = "HandlerFailed"      // The responder to a request has reported an error.
	ErrInvalidBody        Class = "InvalidBody"        // A body does not fit the type that the program asked for.
)

// Error returns the name of the class.
func (c Class) Error() string { return "quorumq: " + string(c) }

// An Error is a failure that a node reported, or that the library could not overcome.
type Error struct {
	// Class is empty for a reason that is newer than this library.
	Class Class
	// Reason is a name from errors.proto without its prefix, such as "NO_LEADER", or one of the library's own.
	Reason string
	// Message describes the failure for people.
	Message string
	// AbortReason is the reason of the failure that aborted a transaction, such as "LEASE_LOST", or "UNSPECIFIED" if
	// its program or an operator did. It is empty unless Class is [ErrTransactionAborted].
	AbortReason string
	// Retriable reports whether the same request may be sent again, or a new transaction may succeed.
	Retriable bool
	// OutcomeKnown reports whether the request certainly had no effect.
	OutcomeKnown bool
	// RetryAfter is the least time to wait before a retry, or zero if the node named none.
	RetryAfter time.Duration
	// Detail is the node's message with the fields that only some reasons have. It is nil if no node sent one.
	Detail *pb.Error

	cause error
}

// Error returns the reason and the message.
func (e *Error) Error() string { return "quorumq: " + e.summary() }

// Is reports whether target is the class of the error.
func (e *Error) Is(target error) bool { return target == e.Class }

// Unwrap returns [context.DeadlineExceeded] if the library stopped retrying for lack of time, and for
// [ErrInvalidBody] the error of the codec or of Validate.
func (e *Error) Unwrap() error { return e.cause }

func (e *Error) summary() string { return e.Reason + ": " + e.Message }

// transient reports whether a request that is safe to repeat should be sent again.
func (e *Error) transient() bool { return e.Retriable || e.Class == ErrOutcomeUnknown }

// final reports whether a stream must not be reopened, or a settlement not be resent.
func (e *Error) final() bool { return !e.Retriable && e.OutcomeKnown }

// blamesNode reports whether another node is likely to do better.
func (e *Error) blamesNode() bool {
	return e.isTransport() || e.Reason == "WRONG_CLUSTER" || e.Reason == "TLS_MISMATCH"
}

// isTransport reports whether the error says no more than that a node has gone.
func (e *Error) isTransport() bool {
	switch e.Reason {
	case "UNREACHABLE", "CONNECTION_LOST", "TIMEOUT", "NODE_DRAINING":
		return true
	}
	return false
}

func (e *Error) deniesAccess() bool {
	return e.Class == ErrUnauthenticated || e.Class == ErrPermissionDenied
}

// inDoubt returns a copy whose outcome is unknown if an earlier attempt may have taken effect.
func (e Error) inDoubt(doubt bool) *Error {
	e.OutcomeKnown = e.OutcomeKnown && !doubt
	return &e
}

// at returns a copy whose message starts with a location.
func (e Error) at(format string, args ...any) *Error {
	e.Message = fmt.Sprintf(format, args...) + ": " + e.Message
	return &e
}

// orNil converts to the error interface, in which a nil pointer would not be nil.
func (e *Error) orNil() error {
	if e == nil {
		return nil
	}
	return e
}

var classByReason = func() map[string]Class {
	classes := map[string]Class{}
	for class, reasons := range map[Class]string{
		ErrUnavailable:       "NO_LEADER NODE_DRAINING DISK_FULL REMOTE_UNAVAILABLE NOT_LEADER WRONG_CLUSTER UNREACHABLE TLS_MISMATCH",
		ErrResourceExhausted: "THROTTLED WINDOW_EXCEEDED DEDUP_FULL QUOTA BUFFER_FULL",
		ErrOutcomeUnknown:    "UNSPECIFIED OUTCOME_UNKNOWN CONNECTION_LOST TIMEOUT",
		ErrDeliveryTimeout:   "DELIVERY_TIMEOUT",
		ErrClosed:            "CLOSED NOT_SENT",
		ErrProducerFailed:    "SEQUENCE_GAP PRODUCER_FENCED PRODUCER_EXPIRED",
		ErrSessionLost:       "STALE_GENERATION SESSION_REPLACED SESSION_EXPIRED",
		ErrLeaseLost:         "LEASE_LOST",
		ErrFailedPrecondition: "STALE_PARTITIONS TOPIC_REPLACED EXPECTED_OFFSET NOT_ENOUGH_NODES OPERATION_CONFLICT " +
			"TRANSACTION_TIMED_OUT TRANSACTION_NOT_OPEN READ_ONLY FAILED_PRECONDITION",
		ErrTransactionAborted: "TRANSACTION_ABORTED",
		ErrAlreadyExists:      "ALREADY_EXISTS",
		ErrNotFound: "TOPIC_NOT_FOUND PARTITION_NOT_FOUND SUBSCRIPTION_NOT_FOUND RECORD_NOT_FOUND NODE_NOT_FOUND " +
			"OPERATION_NOT_FOUND SESSION_NOT_FOUND USER_NOT_FOUND TOKEN_NOT_FOUND EXCHANGE_NOT_FOUND TRANSACTION_NOT_FOUND " +
			"MIRROR_NOT_FOUND NOT_FOUND",
		ErrOffsetOutOfRange: "OFFSET_OUT_OF_RANGE",
		ErrInvalidRequest: "RECORD_TOO_LARGE BATCH_TOO_LARGE MALFORMED_BATCH EMPTY_BATCH BAD_NAME BAD_CONFIG BAD_REQUEST " +
			"REQUEST_TOO_LARGE",
		ErrFeatureNotEnabled: "FEATURE_NOT_ENABLED",
		ErrUnauthenticated:   "UNAUTHENTICATED",
		ErrPermissionDenied:  "PERMISSION_DENIED",
		ErrCorrupt:           "CORRUPT",
		ErrInternal:          "INTERNAL",
		ErrHandlerFailed:     "HANDLER_FAILED",
		ErrInvalidBody:       "INVALID_BODY",
	} {
		for reason := range strings.FieldsSeq(reasons) {
			classes[reason] = class
		}
	}
	return classes
}()

// reasonByCode interprets the status of a unary call that comes from gRPC or a proxy rather than from a node. Any other
// code means a lost connection.
var reasonByCode = map[codes.Code]string{
	codes.DeadlineExceeded:   "TIMEOUT",
	codes.InvalidArgument:    "BAD_REQUEST",
	codes.NotFound:           "NOT_FOUND",
	codes.AlreadyExists:      "ALREADY_EXISTS",
	codes.FailedPrecondition: "FAILED_PRECONDITION",
	codes.Unimplemented:      "FEATURE_NOT_ENABLED",
	codes.Unauthenticated:    "UNAUTHENTICATED",
	codes.PermissionDenied:   "PERMISSION_DENIED",
}

// newError returns an error of the library's own, with the flags that its class implies.
func newError(reason, format string, args ...any) *Error {
	class := classByReason[reason]
	return &Error{
		Class:        class,
		Reason:       reason,
		Message:      fmt.Sprintf(format, args...),
		Retriable:    class == ErrUnavailable || class == ErrResourceExhausted,
		OutcomeKnown: class != ErrOutcomeUnknown && class != ErrInternal,
	}
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrInvalidArgument, fmt.Errorf(format, args...))
}

// fromProto converts a node's error. It returns nil for nil.
func fromProto(detail *pb.Error) *Error {
	if detail == nil {
		return nil
	}
	reason, abortReason := reasonName(detail.Reason), ""
	if detail.Reason == pb.Reason_REASON_TRANSACTION_ABORTED {
		abortReason = reasonName(detail.Cause)
	}
	return &Error{
		Class:        classByReason[reason],
		Reason:       reason,
		AbortReason:  abortReason,
		Message:      detail.Message,
		Retriable:    detail.Retriable,
		OutcomeKnown: detail.OutcomeKnown,
		RetryAfter:   millis(detail.GetRetryAfterMs()),
		Detail:       detail,
	}
}

func reasonName(reason pb.Reason) string {
	if name, ok := pb.Reason_name[int32(reason)]; ok {
		return strings.TrimPrefix(name, "REASON_")
	}
	return fmt.Sprintf("REASON_%d", reason)
}

// fromStatus converts the error of a gRPC call. Only a node can refuse a stream, because nobody else knows what the
// stream has done so far.
func fromStatus(err error, isStream bool) *Error {
	st := status.Convert(err)
	for _, detail := range st.Details() {
		if detail, ok := detail.(*pb.Error); ok {
			return fromProto(detail)
		}
	}
	message, _, _ := strings.Cut(st.Message(), "\n") // An error page follows.
	if reason, ok := reasonByCode[st.Code()]; ok && !isStream {
		return newError(reason, "%s", message)
	}
	if !isStream && http413.MatchString(message) {
		return errRequestTooLarge()
	}
	return newError("CONNECTION_LOST", "%s: %s", st.Code(), message)
}
