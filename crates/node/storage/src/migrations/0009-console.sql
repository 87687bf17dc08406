-- What the web console needs. Older releases ignore all of it.

-- Flow search. updated_at: the time of an unfinished flow's last step. The module `timeline`
-- describes the other two columns. Older releases leave all three unchanged.
ALTER TABLE flows ADD COLUMN updated_at BIGINT;
ALTER TABLE flows ADD COLUMN parties {text};
ALTER TABLE flows ADD COLUMN timeline {text};
-- The condition is always true. It keeps other queries from using this index.
CREATE INDEX flows_started ON flows (started_at) WHERE started_at >= 0;

-- The secret that authenticates login sessions, so that every instance accepts them.
CREATE TABLE login_key (secret {bytes} NOT NULL);
INSERT INTO login_key (secret) VALUES ({random16});
-- The login sessions that were ended before they expired.
CREATE TABLE revoked_logins (
    id {bytes} NOT NULL PRIMARY KEY,
    expires_at BIGINT NOT NULL
);
