"""The `data` model of each event type.

A payload holds ids and just enough detail for a consumer to decide whether to fetch the resource. Nullable
fields are still required, so that a producer cannot forget them.
"""
