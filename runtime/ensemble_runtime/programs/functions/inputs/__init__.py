"""Turns a request into the records or the DataFrame that the user's functions receive.

A JSON record reaches them as it was sent (`sent_records`, `sent_frames`). A client that sends tensors gets the types of
the sample restored (`record_arguments`). Files become private paths (`uploads`).
"""
