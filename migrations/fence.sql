-- Keeps the processes of other versions of Runlane from writing. Each upgrade runs this before its first migration.
--
-- A process names its version in `application_name`, which poolers pass on. Users' own sessions are not concerned.
-- This guards against mistakes. It is no access control, because a session can choose its name.

CREATE OR REPLACE FUNCTION runlane_version() RETURNS text LANGUAGE sql STABLE RETURN NULL::text;
COMMENT ON FUNCTION runlane_version IS 'The version that may write. NULL until its upgrade has finished.';

CREATE OR REPLACE FUNCTION runlane_check_version() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF split_part(current_setting('application_name'), ' ', 2) = public.runlane_version() THEN
    RETURN NULL;
  END IF;
  IF current_setting('application_name') ^@ 'runlane' AND session_user ~ '^runlane(|_api|_system|_worker_.+)$'
      AND (session_user <> 'runlane' OR current_setting('runlane.migrating', true) IS DISTINCT FROM 'on') THEN
    PERFORM public.runlane_refuse_version();
  END IF;
  RETURN NULL;
END $$;
COMMENT ON FUNCTION runlane_check_version IS 'The trigger `check_version` of every table.';
