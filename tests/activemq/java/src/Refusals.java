import jakarta.jms.Session;
import jakarta.jms.TransactionRolledBackException;
import jakarta.jms.XAConnection;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.command.XATransactionId;

/** Covers features of ActiveMQ that quorumq refuses. */
final class Refusals {
  private Refusals() {}

  @Scenario
  static void aCommitFailsIfTheQueueOfItsOutputWasDeleted(Fixture f) throws Exception {
    f.send(f.queue(), "job");
    var connection = f.connect(1);
    var session = connection.createSession(true, Session.SESSION_TRANSACTED);
    Expect.receives(session.createConsumer(f.queue()), "job");
    Fixture.send(session, f.queue("-out"), "result");
    connection.destroyDestination(f.queue("-out"));
    f.abandon(connection); // The broker closes it, so that the client drops its copy of the job.
    var error = Expect.refused(TransactionRolledBackException.class, session::commit);
    Expect.that(error.getMessage().contains("was deleted"), "a cause is given: " + error);
    Expect.receives(f.session(2).createConsumer(f.queue()), "job");
  }

  @Scenario
  static void xaIsRefused(Fixture f) throws Exception {
    var connection = (XAConnection) f.open(new ActiveMQXAConnectionFactory(f.url(1)));
    var session = connection.createXASession();
    var resource = session.getXAResource();
    var xid = new XATransactionId();
    xid.setFormatId(1);
    xid.setGlobalTransactionId(new byte[] {1});
    xid.setBranchQualifier(new byte[] {2});
    resource.start(xid, XAResource.TMNOFLAGS); // The client does not wait for an answer to this.
    session.createProducer(f.queue()).send(session.createTextMessage("never"));
    var error = Expect.refused(XAException.class, () -> resource.end(xid, XAResource.TMSUCCESS));
    Expect.that(error.getMessage().contains("XA"), "the error names XA: " + error.getMessage());
    Expect.refused(XAException.class, () -> resource.commit(xid, true));
    f.expectRemaining(f.queue());
  }
}
