"""Status reporting: conditions, Events, and statistics polled from pods."""
