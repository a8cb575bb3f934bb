"""The Open Inference Protocol over HTTP/1.1: a fast lane for simple inference requests, and aiohttp for the rest."""
