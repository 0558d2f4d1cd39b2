# Values for Google Kubernetes Engine (see README.md). They have not been run there.

# Persistent Disks keep each job on one node. standard-rwx does not, but creates a Filestore instance for every job.
defaultStorageClass: standard-rwo

# With a bucket, jobs run on several nodes without a shared file system.
# defaultStorage: {url: "gs://BUCKET/PREFIX", serviceAccount: training}
