"""Tables, charts and HTML pages. Functions return strings, and leave printing to the caller."""
