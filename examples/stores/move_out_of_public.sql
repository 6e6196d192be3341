-- Moves a PostgreSQL store from the schema public to the schema zmqagents.
--
-- 1. Stop all processes.
-- 2. Create the role and the schema, as in docs/state-stores.md#postgresql.
-- 3. Run this file as the tables' owner.
-- 4. Change the URL of every process before you start it. With the former role, it creates an empty store, and warns.

DO $$
DECLARE item text;
BEGIN
    FOR item IN
        SELECT 'TABLE public.' || tablename FROM pg_tables
        WHERE schemaname = 'public' AND starts_with(tablename, 'zmqagents_')
        UNION ALL SELECT 'FUNCTION public.' || proname FROM pg_proc
        WHERE pronamespace = 'public'::regnamespace AND starts_with(proname, 'zmqagents_')
    LOOP
        EXECUTE format('ALTER %s SET SCHEMA zmqagents', item);
        EXECUTE format('ALTER %s OWNER TO zmqagents', replace(item, 'public.', 'zmqagents.'));
    END LOOP;
END $$;
