package quorate.client;

/**
 * The base class of this package's exceptions.
 *
 * <p>A call throws this class itself if the client is closed, or if the thread is interrupted. The
 * thread then keeps its interrupt status. The call may have taken effect: if it started a flow with
 * a client id, the flow may be running, so repeat the call with the same client id.
 */
public class QuorateException extends RuntimeException {
  private static final long serialVersionUID = 1;

  QuorateException(String message, Throwable cause) {
    super(message, cause);
  }
}
