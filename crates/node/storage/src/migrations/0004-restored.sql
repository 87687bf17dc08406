-- The original queue epoch of a message that was queued before the database was restored from a
-- backup. NULL means the current epoch in outbox_peers.
ALTER TABLE outbox ADD COLUMN epoch {bytes};
-- 1 if the database was restored from a backup, so the next message may skip sequence numbers.
ALTER TABLE inbound_marks ADD COLUMN resumes BIGINT;
