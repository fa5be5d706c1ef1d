"""The releases of applications: which version of their workflows new runs use."""
