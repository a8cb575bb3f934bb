"""Recurrent models that are partitioned across two devices."""
