# Values for OpenShift (see README.md). They have not been run there.

# The restricted-v2 security context constraint admits only user IDs from the namespace's range.
assignedUserIds: true
