package io.quorumq.client;

import io.quorumq.v1.Error;

/** The handler of a request has reported an error, and may have done a part of its work. */
public final class HandlerFailedException extends QuorumqException {
  private static final long serialVersionUID = 1;

  HandlerFailedException(String reason, Error details) {
    super(reason, details);
  }
}
