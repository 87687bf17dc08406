package quorate.client;

import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The lifetime of a client or a feed. All waits go through it, so that closing it from any thread
 * ends them at once. Durations are in seconds.
 */
final class Scope {
  private final Scope parent;
  private final Set<Future<?>> waits = ConcurrentHashMap.newKeySet();
  private volatile boolean isClosed;

  /** Creates a scope that also ends with {@code parent}, unless that is null. */
  Scope(Scope parent) {
    this.parent = parent;
  }

  void close() {
    isClosed = true;
    waits.forEach(wait -> wait.cancel(true));
  }

  /** Returns whether this scope itself, and not only its parent, has been closed. */
  boolean isClosed() {
    return isClosed;
  }

  /** Throws if the scope has ended or the thread is interrupted. */
  void check() {
    if (isClosed) {
      throw new QuorateException("the client is closed", null);
    }
    if (Thread.currentThread().isInterrupted()) {
      throw new QuorateException("the thread was interrupted", null);
    }
    if (parent != null) {
      parent.check();
    }
  }

  /** Waits for a result, and cancels the future if there is none. */
  <T> T await(Future<T> future, double timeout) throws ExecutionException, TimeoutException {
    for (Scope scope = this; scope != null; scope = scope.parent) {
      scope.waits.add(future);
    }
    try {
      // A concurrent close() either finds the future, or has already set the flag.
      check();
      return future.get((long) (timeout * 1e9), TimeUnit.NANOSECONDS);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      throw new QuorateException("the thread was interrupted", error);
    } catch (CancellationException | ExecutionException error) {
      // The HTTP client reports a cancellation in either form.
      check();
      throw error;
    } finally {
      future.cancel(true);
      for (Scope scope = this; scope != null; scope = scope.parent) {
        scope.waits.remove(future);
      }
    }
  }

  void sleep(double duration) {
    try {
      await(new CompletableFuture<Void>(), duration);
    } catch (ExecutionException | TimeoutException expected) {
      // Nothing completes the future, so the timeout is the normal end.
    }
  }
}
