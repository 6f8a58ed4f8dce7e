-- Fencing for PostgreSQL: reject transactions that have a stale token. This statement installs or upgrades a table and
-- its functions, and changes nothing if they are up to date:
--   python -m holdfast.fencing postgresql | psql -v ON_ERROR_STOP=1
--
-- Start each transaction that uses data protected by a lock by passing the lock's name and token. Commit it even if
-- it only reads:
--   SELECT holdfast_fence('orders/7', 42);

DO $install$
DECLARE
    requested name := NULL;  -- the schema to install in, even if other schemas already have a token table
    caller_path text := current_setting('search_path');
    copies name[];  -- the schemas that have the table
    target name;
    function_path text;
    locked boolean := false;
    waited boolean := false;
BEGIN

-- Check without the lock first, so that programs do not wait for each other when there is nothing to do.
LOOP
    -- At REPEATABLE READ, pg_class may be out of date. to_regclass is not, but it needs USAGE on the schema.
    copies := ARRAY(
        SELECT nspname FROM pg_namespace n WHERE nspname !~ '^pg_' AND CASE
            WHEN EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = 'holdfast_fences') THEN true
            WHEN has_schema_privilege(n.oid, 'USAGE') THEN to_regclass(format('%I.holdfast_fences', nspname)) IS NOT NULL
        END ORDER BY nspname
    );
    target := coalesce(requested, (
        SELECT entry FROM unnest(current_schemas(false)) WITH ORDINALITY AS path (entry, place)
        WHERE entry = ANY (copies) ORDER BY place LIMIT 1
    ));

    IF target IS NULL AND copies <> '{}' THEN
        RAISE 'holdfast_fences is already in the schema %, which the role % does not search',
            quote_ident(copies[1]), quote_ident(current_user)
            USING ERRCODE = 'HF002', HINT = format(
                'A second table would let late writes in. Add %1$I to the search_path of this role, and run: '
                'GRANT USAGE ON SCHEMA %1$I TO %2$I; GRANT SELECT, INSERT, UPDATE ON %1$I.holdfast_fences TO %2$I. '
                'If the schemas share no data, name the schema to install in: create(connection, schema=...).',
                copies[1], current_user
            );
    ELSIF requested IS NULL AND cardinality(copies) > 1 THEN
        -- Release 0.4.0 created a table for each role that has a schema named after it. Other copies may be intentional.
        IF target = current_user THEN
            RAISE 'holdfast_fences must be in one schema, got %', array_to_string(copies, ', ')
                USING ERRCODE = 'HF002', HINT =
                    'Roles that use different tables do not fence each other. Merge the tables as docs/guide/fencing.md '
                    'shows. If the schemas share no data, name the schema to use: create(connection, schema=...).';
        ELSIF NOT locked THEN
            RAISE WARNING 'holdfast_fences is in the schemas %, whose users do not fence each other',
                array_to_string(copies, ', ');
        END IF;
    ELSIF target IS NULL AND waited AND current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'another transaction may have installed holdfast_fences in another schema'
            USING ERRCODE = 'serialization_failure', HINT = 'Repeat the transaction.';
    END IF;

    target := coalesce(target, current_schema());
    IF target IS NULL OR target ~ '^pg_' OR to_regnamespace(quote_ident(target)) IS NULL THEN
        RAISE 'holdfast_fences needs a permanent schema that exists, got %', coalesce(requested::text, caller_path)
            USING ERRCODE = 'invalid_schema_name';
    END IF;

    -- The functions use the table of their own schema, whatever the caller's role, search path and temporary tables.
    function_path := format('%I, pg_temp', target);
    IF target = ANY (copies) AND (
        SELECT count(*) = 3 AND max(substring(prosrc FROM '-- version ([0-9]+)')::int) >= 2 FROM pg_proc
        WHERE pronamespace = to_regnamespace(quote_ident(target))
            AND proname IN ('holdfast_fence', 'holdfast_fence_all', 'holdfast_fence_clean')
            AND 'search_path=' || function_path = ANY (proconfig)
    ) THEN
        RETURN;
    END IF;

    EXIT WHEN locked;
    waited := NOT pg_try_advisory_xact_lock(hashtext('holdfast_fences'));
    PERFORM pg_advisory_xact_lock(hashtext('holdfast_fences'));
    locked := true;
    PERFORM FROM pg_am LIMIT 0;  -- opening another table refreshes the cache that to_regclass reads
END LOOP;

-- Stop if another transaction installed the table after this transaction took its snapshot.
IF target = ANY (copies) AND NOT EXISTS (
    SELECT FROM pg_class WHERE relnamespace = to_regnamespace(quote_ident(target)) AND relname = 'holdfast_fences'
) THEN
    RETURN;
END IF;

IF NOT has_schema_privilege(target, 'USAGE') THEN
    RAISE 'permission denied for schema %', target USING ERRCODE = 'insufficient_privilege';
END IF;
PERFORM set_config('search_path', function_path, true);

-- This table stores the newest token of each resource. The row for the resource '' applies to all resources without a
-- row (see holdfast_fence_clean). It is missing after TRUNCATE and in a schema-only dump, which counts as token 0.
CREATE TABLE IF NOT EXISTS holdfast_fences (
    resource text COLLATE "C" PRIMARY KEY,
    token bigint NOT NULL
) WITH (fillfactor = 70);
INSERT INTO holdfast_fences VALUES ('', 0) ON CONFLICT DO NOTHING;

-- Abort the transaction with error HF001 if the resource has a newer token. Otherwise, lock the resource for this
-- transaction. After the commit, the resource rejects all older tokens.
CREATE OR REPLACE FUNCTION holdfast_fence(resource text, token bigint) RETURNS void LANGUAGE plpgsql
SET search_path FROM CURRENT AS $$
#variable_conflict use_column
-- version 2
DECLARE
    is_new boolean;
    newest bigint;
BEGIN
    IF holdfast_fence.resource IS NULL OR holdfast_fence.resource = '' THEN
        RAISE 'holdfast_fence needs the name of a resource' USING ERRCODE = 'invalid_parameter_value';
    ELSIF holdfast_fence.token IS NULL OR holdfast_fence.token <= 0 THEN
        RAISE 'holdfast_fence needs the token of a lock, not %', coalesce(holdfast_fence.token::text, 'NULL')
            USING ERRCODE = 'invalid_parameter_value';
    END IF;

    -- The row is locked even if the token is known, so that no newer one is admitted before this transaction has ended.
    INSERT INTO holdfast_fences AS fence VALUES (holdfast_fence.resource, holdfast_fence.token)
    ON CONFLICT (resource) DO UPDATE SET token = excluded.token WHERE fence.token <= excluded.token
    RETURNING xmax = 0 INTO is_new;
    IF NOT is_new THEN
        RETURN;
    ELSIF is_new IS NULL THEN
        SELECT token INTO newest FROM holdfast_fences WHERE resource = holdfast_fence.resource;
    ELSIF current_setting('transaction_isolation') = 'read committed' THEN
        SELECT token INTO newest FROM holdfast_fences WHERE resource = '';
    ELSE
        -- This snapshot may be older than the last cleaning. A lock of the row tells.
        SELECT token INTO newest FROM holdfast_fences WHERE resource = '' FOR SHARE;
        IF NOT FOUND THEN
            -- The insert fails with 40001 if the row is newer than the snapshot. It is undone at once, because
            -- transactions with other resources would wait for it.
            BEGIN
                INSERT INTO holdfast_fences VALUES ('', 0) ON CONFLICT DO NOTHING;
                RAISE SQLSTATE 'HF000';
            EXCEPTION WHEN SQLSTATE 'HF000' THEN
                NULL;
            END;
        END IF;
    END IF;
    IF is_new IS NULL OR newest > holdfast_fence.token THEN
        RAISE 'token % is too old for "%", which has seen %', holdfast_fence.token, holdfast_fence.resource, newest
            USING ERRCODE = 'HF001',
            HINT = 'Another holder has had the lock since. Acquire it again, then read and write anew.';
    END IF;
END $$;

-- Call holdfast_fence for several resources in one transaction. The resources are locked in name order, so that
-- transactions with overlapping resources wait for each other instead of deadlocking.
CREATE OR REPLACE FUNCTION holdfast_fence_all(resources text[], tokens bigint[]) RETURNS void LANGUAGE plpgsql
SET search_path FROM CURRENT AS $$
DECLARE
    next record;
BEGIN
    FOR next IN
        SELECT * FROM unnest(resources, tokens) AS pairs (resource, token) ORDER BY resource COLLATE "C", token
    LOOP
        PERFORM holdfast_fence(next.resource, next.token);
    END LOOP;
END $$;

-- Delete the resources whose newest token was issued before the given time, and return their number. Afterwards, every
-- resource without a row rejects tokens from before that time, so no stale token is accepted. Choose a time before the
-- last restart of all nodes, because a group's tokens catch up with the clock only when the group elects a new leader.
CREATE OR REPLACE FUNCTION holdfast_fence_clean(before timestamptz) RETURNS bigint LANGUAGE plpgsql
SET search_path FROM CURRENT AS $$
DECLARE
    -- Tokens begin with the seconds since 2020 at which their group's leader was elected.
    oldest bigint := floor(extract(epoch FROM before - timestamptz '2020-01-01 00:00+00'))::bigint << 20;
    cleaned bigint;
BEGIN
    IF before > now() THEN
        RAISE 'holdfast_fence_clean needs a day in the past, not %', before USING ERRCODE = 'invalid_parameter_value';
    END IF;
    INSERT INTO holdfast_fences VALUES ('', 0) ON CONFLICT DO NOTHING;
    UPDATE holdfast_fences SET token = oldest WHERE resource = '' AND token < oldest;
    -- What a transaction uses now is skipped: it may wait for the row above.
    DELETE FROM holdfast_fences WHERE resource IN (
        SELECT resource FROM holdfast_fences WHERE resource <> '' AND token < oldest FOR UPDATE SKIP LOCKED
    );
    GET DIAGNOSTICS cleaned = ROW_COUNT;
    RETURN cleaned;
END $$;

PERFORM set_config('search_path', caller_path, true);

END $install$;
