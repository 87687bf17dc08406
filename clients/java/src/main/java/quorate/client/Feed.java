package quorate.client;

import java.util.ArrayDeque;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.Queue;
import quorate.client.Api.Operations;

/**
 * A sequence of events that ends only when it is closed. It waits for the end of any outage.
 *
 * <p>One thread at a time may read a feed, and any thread may close it. A feed has no thread of its
 * own: it polls only when the reader has taken all events of the previous response.
 *
 * @param <T> the type of the events
 */
public abstract sealed class Feed<T> implements Iterator<T>, Iterable<T>, AutoCloseable
    permits FlowFeed, VaultFeed {
  final Operations node;
  final Queue<T> pending = new ArrayDeque<>();

  Feed(Client client) {
    node = new Operations(client.transport, new Scope(client.scope));
  }

  /** Waits for one response, and adds its events to {@link #pending}. */
  abstract void poll();

  /**
   * Waits for an event. Returns false only if the feed is closed.
   *
   * @throws RejectedException if the node returns an error that is not retryable
   * @throws QuorateException if the client is closed or the thread is interrupted
   */
  @Override
  public final boolean hasNext() {
    try {
      while (pending.isEmpty() && !node.scope.isClosed()) {
        Polls.retry(node.scope, Double.POSITIVE_INFINITY, this::pollOnce);
      }
    } catch (QuorateException error) {
      if (!node.scope.isClosed()) {
        throw error;
      }
    }
    return !node.scope.isClosed();
  }

  private Void pollOnce() {
    poll();
    return null;
  }

  /** Waits like {@link #hasNext}, and returns the event. */
  @Override
  public T next() {
    // The event that hasNext() has promised is returned even if the feed was closed since.
    if (pending.isEmpty() && !hasNext()) {
      throw new NoSuchElementException("the feed is closed");
    }
    return pending.remove();
  }

  /** Returns this feed, so a second loop continues where the first one stopped. */
  @Override
  public final Iterator<T> iterator() {
    return this;
  }

  /** Ends the feed. A reader that is waiting in {@link #hasNext} gets false at once. */
  @Override
  public final void close() {
    node.scope.close();
  }
}
