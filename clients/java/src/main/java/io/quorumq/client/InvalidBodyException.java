package io.quorumq.client;

import io.quorumq.v1.Error;

/** The body of a record cannot be decoded as the type that the program expects. */
public final class InvalidBodyException extends QuorumqException {
  private static final long serialVersionUID = 1;

  InvalidBodyException(String reason, Error details) {
    super(reason, details);
  }
}
