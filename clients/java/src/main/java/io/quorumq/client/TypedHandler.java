package io.quorumq.client;

import java.lang.reflect.Type;

/**
 * Decodes a record for a runner's handler, and sends the handler's reply. It throws every failure,
 * even after it has settled the record, so that the consumer logs it. Only the first settlement
 * counts.
 *
 * @param replies whether the result of the function answers the records that are requests
 */
record TypedHandler<T>(Type type, Runner.ResponderWithRecord<? super T> function, boolean replies) {
  void handle(LeasedRecord record, RecordConsumer consumer, QuorumqClient client) throws Exception {
    if (replies && Requests.isRequest(record)) {
      answer(record, consumer, client);
    } else {
      function.respond(decode(record), record);
    }
  }

  private T decode(LeasedRecord record) {
    try {
      return record.decode(type);
    } catch (InvalidBodyException e) {
      record.deadLetter(Errors.describe(e));
      throw e;
    }
  }

  /** A failure to store the reply leaves the record unsettled, so that it is retried. */
  private void answer(LeasedRecord request, RecordConsumer consumer, QuorumqClient client)
      throws Exception {
    T value;
    try {
      value = decode(request);
    } catch (InvalidBodyException e) {
      client.replyError(request, e);
      throw e;
    }
    OutgoingRecord reply;
    try {
      reply = client.encode(function.respond(value, request));
    } catch (Throwable e) {
      if (!consumer.isCancelled()) { // Otherwise another worker will answer.
        refuse(request, client, e);
      }
      throw e;
    }
    try {
      client.reply(request, reply);
    } catch (InvalidRequestException e) {
      if (e.is("RECORD_TOO_LARGE") || e.is("BATCH_TOO_LARGE")) {
        refuse(request, client, e);
      }
      throw e;
    }
  }

  private static void refuse(LeasedRecord request, QuorumqClient client, Throwable error) {
    client.replyError(request, error);
    request.ack(); // A retry could do the work after the requester was told that it had failed.
  }
}
