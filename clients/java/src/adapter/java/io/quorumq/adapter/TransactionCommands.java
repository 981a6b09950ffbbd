package io.quorumq.adapter;

import io.quorumq.client.Admin;
import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.Transaction;
import io.quorumq.v1.AbortTransactionRequest;
import io.quorumq.v1.DescribeTransactionRequest;
import io.quorumq.v1.ListTransactionsRequest;
import java.util.HashMap;
import java.util.Map;
import java.util.function.BiConsumer;
import java.util.stream.Stream;

/** The commands for transactions. */
record TransactionCommands(Adapter adapter, ConsumerCommands consumers) {
  void register() {
    adapter.action("transaction.open", c -> adapter.put(c, "transaction", begin(c)));
    add("send", (tx, c) -> records(c).forEach(record -> tx.send(c.string("topic"), record)));
    add("publish", (tx, c) -> records(c).forEach(one -> tx.publish(c.string("exchange"), one)));
    add(
        "ack",
        (tx, c) -> c.array("tokens").forEach(token -> tx.ack(consumers.record(token.getAsLong()))));
    add("set_positions", TransactionCommands::setPositions);
    adapter.query(
        "transaction.flush",
        c -> {
          adapter.transaction(c).flush();
          return Map.of("transaction_id", adapter.transaction(c).id());
        });
    add("commit", (tx, c) -> tx.commit());
    add("abort", (tx, c) -> tx.abort());
    add("fail", (tx, c) -> tx.close());
    ClientCommands.withRequest(
        adapter,
        "list_transactions",
        ListTransactionsRequest.getDefaultInstance(),
        Admin::listTransactions);
    ClientCommands.withRequest(
        adapter,
        "describe_transaction",
        DescribeTransactionRequest.getDefaultInstance(),
        Admin::describeTransaction);
    ClientCommands.withRequest(
        adapter,
        "abort_transaction",
        AbortTransactionRequest.getDefaultInstance(),
        Admin::abortTransaction);
  }

  private void add(String name, BiConsumer<Transaction, Command> operation) {
    adapter.action("transaction." + name, c -> operation.accept(adapter.transaction(c), c));
  }

  private Transaction begin(Command command) {
    Transaction.Builder builder = adapter.client(command).transaction();
    command.option("transactional_id", Command::string, builder::transactionalId);
    command.option("transaction_timeout_ms", Command::duration, builder::timeout);
    command.option("commit_timeout_ms", Command::duration, builder::commitTimeout);
    return builder.begin();
  }

  private static Stream<OutgoingRecord> records(Command command) {
    return command.objects("records").stream().map(ProducerCommands::outgoing);
  }

  private static void setPositions(Transaction transaction, Command command) {
    Command given = command.object("positions");
    Map<Integer, Long> positions = new HashMap<>();
    given.json().keySet().forEach(key -> positions.put(Integer.valueOf(key), given.number(key)));
    transaction.setPositions(command.string("topic"), command.string("subscription"), positions);
  }
}
