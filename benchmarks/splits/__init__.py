"""Generated tasks under every parallel plan, against a plain loop: a split model must be right or refused."""
