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
    var resource = connection.createXASession().getXAResource();
    var xid = new XATransactionId();
    xid.setFormatId(1);
    xid.setGlobalTransactionId(new byte[] {1});
    xid.setBranchQualifier(new byte[] {2});
    var error = Expect.refused(XAException.class, () -> resource.start(xid, XAResource.TMNOFLAGS));
    Expect.that(error.getMessage().contains("XA"), "the error names XA: " + error.getMessage());
  }
}
