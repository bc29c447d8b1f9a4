"""Membership changes: staging them, planning them, and checking that they are safe."""
