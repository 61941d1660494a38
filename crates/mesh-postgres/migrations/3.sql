-- Adds the fingerprint of each success. A replica that does not know it records 0, which is unknown.
ALTER TABLE _mesh.runs ADD COLUMN fingerprint bigint NOT NULL DEFAULT 0;

-- Records a success. Returns false if another transaction has recorded one.
CREATE FUNCTION _mesh.record_success(event_key bytea, expiry timestamptz, _fingerprint bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO _mesh.runs AS run (key, expires_at, processed, fingerprint)
    VALUES (event_key, expiry, true, _fingerprint)
    ON CONFLICT (key) DO UPDATE
    SET processed = true, owner = NULL, error = NULL, expires_at = expiry, fingerprint = _fingerprint
    WHERE NOT run.processed;
    RETURN FOUND;
END $$;

-- Like `update_run`. The fingerprint is passed in for 'succeed', and out with the status 'processed'.
CREATE FUNCTION _mesh.update_fingerprinted_run(
    caller bigint, expiry timestamptz, outage timestamptz,
    action text, event_key bytea, run_key bytea, is_started boolean,
    INOUT _failures integer, INOUT _interruptions integer, INOUT _cancelled boolean,
    INOUT _error bytea, INOUT _retry_at bigint, INOUT _delay_ms integer, INOUT _fingerprint bigint,
    OUT status text
) LANGUAGE plpgsql AS $$
BEGIN
    IF action = 'succeed' THEN
        status := 'done';
        PERFORM _mesh.record_success(event_key, expiry, _fingerprint);
        IF run_key <> event_key THEN
            DELETE FROM _mesh.runs WHERE key = run_key;
        END IF;
        RETURN;
    END IF;
    SELECT * INTO _failures, _interruptions, _cancelled, _error, _retry_at, _delay_ms, status
    FROM _mesh.update_run(caller, expiry, outage, action, event_key, run_key, is_started,
        _failures, _interruptions, _cancelled, _error, _retry_at, _delay_ms);
    IF status = 'processed' THEN
        SELECT fingerprint INTO _fingerprint FROM _mesh.runs WHERE key = event_key;
    END IF;
END $$;

-- The last statement of an inbox transaction. Records the event and adds the handler's events, or
-- returns false if the transaction must roll back. Migration 2 explains the locks.
CREATE FUNCTION _mesh.finish_inbox(
    event_key bytea, expiry timestamptz, _module text, keys bigint[], names text[], ids text[],
    causes text[], traceparents text[], tracestates text[], baggages text[], payloads text[],
    _fingerprint bigint
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    -- Other processes may wait for these locks, so the commit must follow promptly.
    ignored text := set_config('idle_in_transaction_session_timeout', '5s', true);
BEGIN
    IF NOT _mesh.record_success(event_key, expiry, _fingerprint) THEN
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
