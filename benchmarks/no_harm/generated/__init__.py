"""`worse_than_torchrun`: generated scripts with ordinary habits, under torchrun and under disttrain."""
