# Values for Amazon EKS (see README.md). They have not been run there.

# EBS volumes keep each job on one node. The README shows how to create this class for EFS.
defaultStorageClass: efs

# With a bucket, jobs run on several nodes without a shared file system.
# defaultStorage: {url: "s3://BUCKET/PREFIX", serviceAccount: training}
