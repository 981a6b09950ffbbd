package io.quorumq.client;

/** The registration of a listener with {@link QuorumqClient#watchStatus}. */
public interface StatusWatch extends AutoCloseable {
  /** Stops reporting changes to the listener. */
  @Override
  void close();
}
