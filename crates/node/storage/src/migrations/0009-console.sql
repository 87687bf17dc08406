-- What the web console needs. Older releases ignore all of it.

-- The secret that authenticates login sessions, so that every instance accepts them.
CREATE TABLE login_key (secret {bytes} NOT NULL);
INSERT INTO login_key (secret) VALUES ({random16});
-- The login sessions that were ended before they expired.
CREATE TABLE revoked_logins (
    id {bytes} NOT NULL PRIMARY KEY,
    expires_at BIGINT NOT NULL
);
