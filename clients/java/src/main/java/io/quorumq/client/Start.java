package io.quorumq.client;

import io.quorumq.v1.Earliest;
import io.quorumq.v1.Latest;
import io.quorumq.v1.StartPosition;
import java.time.Instant;

/** A place in a partition at which a reader or a subscription begins. */
public final class Start {
  /** The first record that is still stored. */
  public static final Start EARLIEST =
      new Start(StartPosition.newBuilder().setEarliest(Earliest.getDefaultInstance()));

  /** The next record to be stored. */
  public static final Start LATEST =
      new Start(StartPosition.newBuilder().setLatest(Latest.getDefaultInstance()));

  final StartPosition position;

  private Start(StartPosition.Builder position) {
    this.position = position.build();
  }

  /** Returns the start at this offset, or at the first later one that is still stored. */
  public static Start offset(long offset) {
    Arguments.within("offset", offset, 0, Arguments.NUMBER_MAX);
    return new Start(StartPosition.newBuilder().setOffset(offset));
  }

  /** Returns the start at the first record that was appended at this time or later. */
  public static Start time(Instant time) {
    return new Start(StartPosition.newBuilder().setTimeMs(Arguments.epochMillis("time", time)));
  }
}
