import jakarta.jms.XAConnection;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.command.XATransactionId;

/** Covers features of ActiveMQ that quorumq refuses. */
final class Refusals {
  private Refusals() {}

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
