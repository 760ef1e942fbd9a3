# The chart whose upgrade rewind.py takes back.
apiVersion: v2
name: blog
version: 1.0.0
