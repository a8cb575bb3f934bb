"""Reads the exports of Ultralytics."""
