"""The API for declarations of intended exposure."""
