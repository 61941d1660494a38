-- Released migrations never change. A later one must keep earlier versions of the crate working.

-- Handler runs ------------------------------------------------------------------------------------

-- One row for each handler and event, and one more for each replay. `processed` is the inbox.
CREATE TABLE _mesh.runs (
    key bytea PRIMARY KEY,
    expires_at timestamptz NOT NULL,
    -- The process that is running the handler. It holds the advisory lock with this number.
    owner bigint,
    started_at timestamptz,
    retry_at bigint,
    delay_ms integer NOT NULL DEFAULT 0,
    failures integer NOT NULL DEFAULT 0,
    interruptions integer NOT NULL DEFAULT 0,
    processed boolean NOT NULL DEFAULT false,
    cancelled boolean NOT NULL DEFAULT false,
    -- Whether the owner has begun to shut down.
    stopping boolean NOT NULL DEFAULT false,
    error bytea
);
CREATE INDEX ON _mesh.runs (expires_at);
CREATE INDEX ON _mesh.runs (owner) WHERE owner IS NOT NULL;

-- Locks a row, which it creates if necessary.
CREATE FUNCTION _mesh.lock_run(run_key bytea, expiry timestamptz, OUT run _mesh.runs)
LANGUAGE plpgsql AS $$
BEGIN
    LOOP
        SELECT * INTO run FROM _mesh.runs WHERE key = run_key FOR UPDATE;
        EXIT WHEN FOUND;
        INSERT INTO _mesh.runs (key, expires_at) VALUES (run_key, expiry) ON CONFLICT DO NOTHING;
    END LOOP;
END $$;

-- Records a success. Returns false if another transaction has recorded one.
CREATE FUNCTION _mesh.record_success(event_key bytea, expiry timestamptz) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO _mesh.runs AS run (key, expires_at, processed) VALUES (event_key, expiry, true)
    ON CONFLICT (key) DO UPDATE SET processed = true, owner = NULL, error = NULL, expires_at = expiry
    WHERE NOT run.processed;
    RETURN FOUND;
END $$;

-- Performs one call of `DedupStore`. The history is passed in as the expected one for 'begin' and as
-- the new failure for 'fail', and is passed out with the status 'changed'.
--
-- `outage` is the time before which owners may have lost their locks without dying.
CREATE FUNCTION _mesh.update_run(
    caller bigint, expiry timestamptz, outage timestamptz,
    action text, event_key bytea, run_key bytea, is_started boolean,
    INOUT _failures integer, INOUT _interruptions integer, INOUT _cancelled boolean,
    INOUT _error bytea, INOUT _retry_at bigint, INOUT _delay_ms integer, OUT status text
) LANGUAGE plpgsql AS $$
DECLARE
    run _mesh.runs;
BEGIN
    status := 'done';
    IF action = 'succeed' THEN
        PERFORM _mesh.record_success(event_key, expiry);
        IF run_key <> event_key THEN
            DELETE FROM _mesh.runs WHERE key = run_key;
        END IF;
        RETURN;
    END IF;

    -- A new event needs only this statement.
    IF action = 'begin' AND run_key = event_key
        AND _failures = 0 AND _interruptions = 0 AND NOT _cancelled AND _error IS NULL
    THEN
        INSERT INTO _mesh.runs (key, expires_at, owner, started_at)
        VALUES (run_key, expiry, caller, now()) ON CONFLICT DO NOTHING;
        IF FOUND THEN
            RETURN;
        END IF;
    END IF;

    run := _mesh.lock_run(event_key, expiry);
    IF run.processed THEN
        status := 'processed';
        RETURN;
    ELSIF run_key <> event_key THEN
        run := _mesh.lock_run(run_key, expiry);
    END IF;

    IF action = 'cancel' THEN
        UPDATE _mesh.runs SET owner = NULL, cancelled = true WHERE key = run_key AND owner = caller;
        RETURN;
    ELSIF action = 'stop' THEN
        UPDATE _mesh.runs SET stopping = true WHERE key = run_key AND owner = caller;
        RETURN;
    END IF;

    IF run.owner <> caller THEN
        IF run.started_at < outage OR NOT pg_try_advisory_xact_lock(run.owner) THEN
            status := 'running';
        ELSIF run.stopping THEN
            run.cancelled := true;
        ELSE
            -- The new count is only stored together with a new owner, so a death counts once.
            run.interruptions := run.interruptions + 1;
        END IF;
    END IF;

    IF action = 'fail' THEN
        -- The caller repeats a call whose reply was lost.
        IF is_started AND run.owner IS DISTINCT FROM caller
            AND (run.error, run.retry_at) IS NOT DISTINCT FROM (_error, _retry_at)
        THEN
            RETURN;
        END IF;
        UPDATE _mesh.runs
        SET owner = CASE WHEN status = 'running' THEN owner END, failures = failures + 1,
            interruptions = 0, cancelled = false, error = _error, retry_at = _retry_at,
            delay_ms = _delay_ms, expires_at = expiry
        WHERE key = run_key;
    ELSIF status = 'running' THEN
        RETURN;
    ELSIF (run.failures, run.interruptions, run.cancelled, run.error, run.retry_at)
        IS DISTINCT FROM (_failures, _interruptions, _cancelled, _error, _retry_at)
    THEN
        SELECT 'changed', run.failures, run.interruptions, run.cancelled, run.error, run.retry_at,
            run.delay_ms
        INTO status, _failures, _interruptions, _cancelled, _error, _retry_at, _delay_ms;
    ELSE
        UPDATE _mesh.runs
        SET owner = caller, started_at = now(), interruptions = run.interruptions,
            cancelled = run.cancelled, stopping = false, expires_at = expiry
        WHERE key = run_key;
    END IF;
END $$;

-- Outbox ------------------------------------------------------------------------------------------

-- `src/relay.rs` describes the states of a row.
CREATE TABLE _mesh.outbox (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- Assigned at the end of the transaction.
    position bigint,
    -- A hash of the module and the ordering key.
    key bigint NOT NULL,
    added_at timestamptz NOT NULL DEFAULT now(),
    parked boolean NOT NULL DEFAULT false,
    waits_for text,
    refusal text,
    module text NOT NULL,
    name text NOT NULL,
    id text NOT NULL,
    cause text,
    traceparent text,
    tracestate text,
    baggage text,
    data text NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE SEQUENCE _mesh.outbox_position;
CREATE INDEX ON _mesh.outbox (module, position) WHERE NOT parked AND position IS NOT NULL;
CREATE INDEX ON _mesh.outbox (key, position) WHERE parked;
CREATE INDEX ON _mesh.outbox (module, waits_for, position) WHERE parked AND waits_for IS NOT NULL;

-- Positions follow the commit order of each key, because a transaction holds the locks of its keys
-- from drawing its positions until it is visible. It takes them only at its end, and all at
-- once in ascending order, so they cannot deadlock. The keys share 256 locks, because the server's
-- lock table is small. Their class, 1835365224, is "mesh" in ASCII.

-- The last statement of an inbox transaction. Records the event and adds the handler's events, or
-- returns false if the transaction must roll back.
CREATE FUNCTION _mesh.finish_inbox(
    event_key bytea, expiry timestamptz, _module text, keys bigint[], names text[], ids text[],
    causes text[], traceparents text[], tracestates text[], baggages text[], payloads text[]
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- Other processes may wait for these locks, so the commit must follow promptly.
    ignored text := set_config('idle_in_transaction_session_timeout', '5s', true);
BEGIN
    IF NOT _mesh.record_success(event_key, expiry) THEN
        RETURN false;
    END IF;
    IF cardinality(keys) = 1 THEN
        ignored := pg_advisory_xact_lock(1835365224, (keys[1] & 255)::integer);
    ELSIF cardinality(keys) > 1 THEN
        PERFORM pg_advisory_xact_lock(1835365224, (key & 255)::integer)
        FROM unnest(keys) AS key ORDER BY key & 255;
    END IF;
    FOR i IN 1..cardinality(keys) LOOP
        INSERT INTO _mesh.outbox
            (position, key, module, name, id, cause, traceparent, tracestate, baggage, data)
        VALUES (nextval('_mesh.outbox_position'), keys[i], _module, names[i], ids[i], causes[i],
            traceparents[i], tracestates[i], baggages[i], payloads[i]);
    END LOOP;
    RETURN true;
END $$;

-- In the application's own transactions, two triggers do the same during the commit.

-- Adds a row's lock to those that its transaction will take.
CREATE FUNCTION _mesh.note_lock() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    locks integer[] := coalesce(nullif(current_setting('mesh.outbox_locks', true), ''), '{}');
    wanted integer := NEW.key & 255;
    ignored text;
BEGIN
    IF wanted <> ALL (locks) THEN
        ignored := set_config('mesh.outbox_locks', (locks || wanted)::text, true);
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER note_lock BEFORE INSERT ON _mesh.outbox
FOR EACH ROW WHEN (NEW.position IS NULL) EXECUTE FUNCTION _mesh.note_lock();

-- The plan is cached, and may be made while the table is empty.
CREATE FUNCTION _mesh.assign_position() RETURNS trigger LANGUAGE plpgsql
SET enable_seqscan = off AS $$
DECLARE
    locks integer[] := nullif(current_setting('mesh.outbox_locks', true), '');
BEGIN
    IF locks IS NOT NULL THEN
        PERFORM pg_advisory_xact_lock(1835365224, wanted), set_config('mesh.outbox_locks', '', true)
        FROM unnest(locks) AS wanted ORDER BY wanted;
    END IF;
    -- Reading an index would make serializable transactions conflict with each other.
    UPDATE _mesh.outbox SET position = nextval('_mesh.outbox_position') WHERE ctid = NEW.ctid;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER assign_position AFTER INSERT ON _mesh.outbox
DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW WHEN (NEW.position IS NULL) EXECUTE FUNCTION _mesh.assign_position();
