"""Turns the decisions of the rules into the outputs of a manifest, and reports them. Pure."""
