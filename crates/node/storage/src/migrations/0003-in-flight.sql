-- The few transactions whose end is not known yet, among all others.
CREATE INDEX transactions_in_flight ON transactions (recorded_at) WHERE status = 0;
