// Uses the gateway through the JavaScript SDK with its defaults. `long_tools.py` runs it, and names a bucket.
const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const sdk = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

async function main(Bucket) {
  const client = new sdk.S3Client({ forcePathStyle: true });
  const where = { Bucket, Key: "a b" };
  const send = (name, input) => client.send(new sdk[`${name}Command`]({ ...where, ...input }));
  const presign = (name, input) => getSignedUrl(client, new sdk[`${name}Command`]({ ...where, ...input }));
  const put = async (url, body) => (await fetch(url, { method: "PUT", body })).status;

  assert.equal(await put(await presign("PutObject", { Metadata: { run: "7" } }), "first"), 200);
  assert.deepEqual((await send("HeadObject")).Metadata, { run: "7" });
  const checked = await presign("PutObject", { ChecksumSHA256: createHash("sha256").update("good").digest("base64") });
  assert.deepEqual([await put(checked, "evil"), await put(checked, "good")], [400, 200]);
  const download = await fetch(await presign("GetObject", { ResponseContentDisposition: "attachment" }));
  assert.deepEqual([await download.text(), download.headers.get("content-disposition")], ["good", "attachment"]);

  // Node.js itself garbles raw accents in this one header, after the SDK has signed them.
  const ContentDisposition = "attachment; filename*=UTF-8''r%C3%A9sum%C3%A9.pdf";
  const stored = await send("PutObject", { Body: Buffer.from("data"), ContentDisposition, Metadata: { city: "Köln" } });
  assert.equal(stored.ETag, `"${createHash("md5").update("data").digest("hex")}"`);
  const read = await send("GetObject", { IfModifiedSince: new Date(2015, 0, 2) });
  assert.deepEqual([await read.Body.transformToString(), read.ContentDisposition], ["data", ContentDisposition]);

  const Body = Buffer.alloc(11 << 20, "large");
  await new Upload({ client, params: { ...where, Body } }).done();
  assert.ok(Body.equals(await (await send("GetObject")).Body.transformToByteArray()));
  const found = await send("GetObjectAttributes", { ObjectAttributes: ["ObjectSize", "ObjectParts"] });
  assert.deepEqual([found.ObjectSize, found.ObjectParts.TotalPartsCount], [Body.length, 3]);

  const { UploadId } = await send("CreateMultipartUpload");
  assert.equal(await put(await presign("UploadPart", { UploadId, PartNumber: 1 }), "part"), 200);
  const { Parts } = await send("ListParts", { UploadId });
  await send("CompleteMultipartUpload", { UploadId, MultipartUpload: { Parts } });
  assert.equal(await (await send("GetObject")).Body.transformToString(), "part");
}

main(process.argv[2]);
