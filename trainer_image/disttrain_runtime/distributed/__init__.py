"""Helpers around `torch.distributed`: forming and aborting process groups, small collectives and device meshes."""
