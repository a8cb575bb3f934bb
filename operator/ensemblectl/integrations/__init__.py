"""One package for each model library. The core finds them through entry points, and imports none of them."""
