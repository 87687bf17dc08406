-- Finds the in-flight transactions without scanning the final ones.
CREATE INDEX transactions_in_flight ON transactions (recorded_at) WHERE status = 0;
