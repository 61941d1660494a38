-- Functions for the application's own transactions. Their parameters are text, which every driver
-- passes unchanged.

-- Outbox ------------------------------------------------------------------------------------------

-- `headers` is a JSON array of names and values, in wire form.
ALTER TABLE _mesh.outbox ADD COLUMN schema text, ADD COLUMN headers text;

-- Events that enter the outbox when they are due. An older relay would publish them from there at once.
CREATE TABLE _mesh.delayed (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    due_at timestamptz NOT NULL,
    key bigint NOT NULL,
    module text NOT NULL,
    name text NOT NULL,
    id text NOT NULL,
    cause text,
    traceparent text,
    tracestate text,
    baggage text,
    schema text,
    headers text,
    data text NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE INDEX ON _mesh.delayed (module, due_at, number);
CREATE INDEX ON _mesh.delayed (id, name, module);

-- Adds an event, and returns its ID. It waits if it has a time since the Unix epoch, or a delay.
CREATE FUNCTION _mesh.publish(
    _module text, _name text, _key text, _id text, _cause text, _traceparent text, _tracestate text,
    _baggage text, _schema text, _headers text, at_ms text, delay_ms text, _data text
) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF at_ms IS NULL AND delay_ms IS NULL THEN
        INSERT INTO _mesh.outbox
            (key, module, name, id, cause, traceparent, tracestate, baggage, schema, headers, data)
        VALUES (_key::bigint, _module, _name, _id, _cause, _traceparent, _tracestate, _baggage,
            _schema, _headers, _data);
    ELSE
        INSERT INTO _mesh.delayed (due_at,
            key, module, name, id, cause, traceparent, tracestate, baggage, schema, headers, data)
        VALUES (
            coalesce(timestamptz 'epoch' + at_ms::bigint * interval '1 ms',
                clock_timestamp() + delay_ms::bigint * interval '1 ms'),
            _key::bigint, _module, _name, _id, _cause, _traceparent, _tracestate, _baggage,
            _schema, _headers, _data);
    END IF;
    RETURN _id;
END $$;

-- Deletes a delayed event. Returns false if none is waiting. The plan is cached, and may be made while
-- the table is empty.
CREATE FUNCTION _mesh.cancel(_module text, _name text, _id text) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off AS $$
BEGIN
    -- A transaction that has deleted the row first may have added its replacement.
    WHILE EXISTS (SELECT FROM _mesh.delayed WHERE id = _id AND name = _name AND module = _module) LOOP
        DELETE FROM _mesh.delayed WHERE id = _id AND name = _name AND module = _module;
        IF FOUND THEN
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

-- Inbox -------------------------------------------------------------------------------------------

-- The events whose handlers have committed through `_mesh.inbox`. Such a transaction holds its row
-- for as long as the handler runs. In `_mesh.runs`, that would stall the store's one connection.
CREATE TABLE _mesh.inbox (
    key bytea PRIMARY KEY,
    expires_at timestamptz NOT NULL,
    fingerprint bigint NOT NULL
);
CREATE INDEX ON _mesh.inbox (expires_at);

-- Records an event, and returns false if another transaction has done so. It waits for one that is
-- still open. `src/attachment.rs` writes the ticket.
CREATE FUNCTION _mesh.inbox(ticket text) RETURNS boolean LANGUAGE plpgsql STRICT AS $$
DECLARE
    event_key bytea := decode(split_part(ticket, ' ', 1), 'hex');
    _fingerprint bigint := split_part(ticket, ' ', 2);
    retention_s bigint := split_part(ticket, ' ', 3);
    -- Lets other processes end this transaction if its owner freezes.
    ignored text := set_config('application_name', 'mesh inbox ' || split_part(ticket, ' ', 4), true);
BEGIN
    INSERT INTO _mesh.inbox VALUES (event_key, now() + retention_s * interval '1 s', _fingerprint)
    ON CONFLICT DO NOTHING;
    IF FOUND THEN
        ignored := set_config('mesh.inbox_at', extract(epoch FROM statement_timestamp())::text, true);
        RETURN true;
    END IF;
    -- Once the store has the success of the other event, this one becomes a conflict.
    IF (SELECT fingerprint FROM _mesh.inbox WHERE key = event_key) <> _fingerprint THEN
        RAISE 'a different event with this name and ID has already been handled';
    END IF;
    RETURN false;
END $$;

-- Outside a transaction, the record would commit before the handler's work, and a retry would skip that
-- work. No function can see this, but the commit can: it is then still part of the same statement.
CREATE FUNCTION _mesh.require_transaction() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('mesh.inbox_at', true) = extract(epoch FROM statement_timestamp())::text THEN
        RAISE 'the inbox statement must run in the transaction that has the handler''s other statements'
        USING HINT = 'Begin a transaction first, and use the same connection for all of them.';
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER require_transaction AFTER INSERT ON _mesh.inbox
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION _mesh.require_transaction();
