variable "image_version" {
  type = string
}

# Stands for a scale set: the built-in provider needs no download.
resource "terraform_data" "fleet" {
  input = var.image_version
}
