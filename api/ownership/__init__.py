"""Why a host belongs to the workspace: origins, tags, notes and related domains."""
