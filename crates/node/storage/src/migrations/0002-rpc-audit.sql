-- RPC calls, each recorded before it runs. allowed: 0 if the user lacked the permission, else 1.
CREATE TABLE rpc_audit (
    recorded_at BIGINT NOT NULL,
    invocation_id {bytes} NOT NULL,
    username {text} NOT NULL,
    interface {text} NOT NULL,
    action {text} NOT NULL,
    parameters {text} NOT NULL,
    allowed BIGINT NOT NULL,
    PRIMARY KEY (recorded_at, invocation_id)
) {clustered};

-- The arrival time of the epoch's first message. It is NULL in rows from an earlier release, until
-- the cleanup task sets it to the current time.
ALTER TABLE inbound_marks ADD COLUMN begun_at BIGINT;
