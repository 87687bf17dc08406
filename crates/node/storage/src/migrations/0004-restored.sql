-- Only of messages that waited when the database was restored from a backup: the life of the queue in which they have
-- their numbers. All others have theirs in the peer's present one.
ALTER TABLE outbox ADD COLUMN epoch {bytes};
-- 1: the database was restored from a backup, and the next message may have any later number.
ALTER TABLE inbound_marks ADD COLUMN resumes BIGINT;
