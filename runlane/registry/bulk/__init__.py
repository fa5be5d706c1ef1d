"""Operations on all the jobs or runs that match a filter, carried out one chunk at a time."""
