"""Operations that exist only for scans: imports, rescans and retests, and exclusions."""
