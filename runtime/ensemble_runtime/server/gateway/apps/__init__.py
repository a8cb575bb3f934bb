"""The HTTP port of a saved web app, on which every request is the app's.

A `connection` parses requests, and a `call` takes one of them through the API keys, the limits and the pipeline. Our
own routes are on the metrics port and on that of the web UI, where no app can shadow them. `access_log` reports each
request.
"""
