-- Moves a PostgreSQL store from the schema public to the schema zmqagents.
--
-- Stop all processes, and run this file as the tables' owner. The URL stays, unless it sets a search_path.
-- Any other role that uses the store also needs: GRANT USAGE ON SCHEMA zmqagents TO that_role;

CREATE SCHEMA IF NOT EXISTS zmqagents;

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
    END LOOP;
END $$;
