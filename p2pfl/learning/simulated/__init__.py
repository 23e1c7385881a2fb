"""Learners for simulations: thousands in one batch, closed-form ones, and poisoned ones."""
