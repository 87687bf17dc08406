-- What the web console needs. Older releases ignore all of it.

-- Flow search. updated_at: the time of an unfinished flow's last step. The module `timeline`
-- describes the other two columns. Older releases leave all three unchanged.
ALTER TABLE flows ADD COLUMN updated_at BIGINT;
ALTER TABLE flows ADD COLUMN parties {text};
ALTER TABLE flows ADD COLUMN timeline {text};
-- The conditions on started_at are always true. They let a query select one of these indexes.
CREATE INDEX flows_started ON flows (started_at) WHERE started_at >= 0;
CREATE INDEX flows_unfinished_started ON flows (started_at)
    WHERE finished_at IS NULL AND started_at > -1;

-- The recent gains and losses of partitions. Sets of partitions are bit masks.
-- number: exceeds that of every event that was committed before. It is not unique, because a unique
--     key would make concurrent releases and revocations wait for each other.
-- instance, generation, acquired_at: the lease term.
-- owned: all partitions of the term, after a gain or before a loss. changed: those gained or lost.
-- reason: why they were lost. NULL for a gain.
-- planned: 0 if the instance did not stop gracefully. occurred_at is then its last heartbeat.
CREATE TABLE ownership_events (
    number BIGINT NOT NULL,
    instance {text} NOT NULL,
    generation BIGINT NOT NULL,
    acquired_at BIGINT NOT NULL,
    owned BIGINT NOT NULL,
    changed BIGINT NOT NULL,
    reason {text},
    error_code {text},
    planned BIGINT NOT NULL,
    occurred_at BIGINT NOT NULL
);
CREATE INDEX ownership_events_number ON ownership_events (number);

-- The secret that authenticates login sessions, so that every instance accepts them.
CREATE TABLE login_key (secret {bytes} NOT NULL);
INSERT INTO login_key (secret) VALUES ({random16});
-- The login sessions that were ended before they expired.
CREATE TABLE revoked_logins (
    id {bytes} NOT NULL PRIMARY KEY,
    expires_at BIGINT NOT NULL
);
