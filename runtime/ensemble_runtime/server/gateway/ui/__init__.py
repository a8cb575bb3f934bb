"""The web UI: a static page with its scripts (`assets`), the `status` that it polls, and the data for its `form`.

The page sends the requests that clients send, and shows only what the server has reported. `scripts/main.js` lists
the scripts.
"""
