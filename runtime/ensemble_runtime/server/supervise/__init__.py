"""The supervisor: starts the processes of an ensemble, and keeps them alive."""
